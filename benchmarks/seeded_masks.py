"""Makes simulations of secure sums repeatable."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from swarm.reduce.secure.peer_state import SecurePeerState


@contextmanager
def seeded_masks(seed: int | str) -> Generator[None]:
    """Within the block, draw the secrets of secure sums from a seed.

    They decide the rounding, and through the means' digests also who leads.
    """
    secret_bytes = random.Random(seed).randbytes
    with patch("swarm.round.schemes.aggregation.SecurePeerState", partial(SecurePeerState, random=secret_bytes)):
        yield
