"""Makes simulated swarms cheaper, since many peers in one process check the same signatures, and repeatable."""

import random
from collections.abc import Iterator
from functools import partial

import pytest

from benchmarks.shared_work import memoised
from swarm.reduce.secure.peer_state import SecurePeerState


@pytest.fixture(autouse=True)
def cheap_swarms() -> Iterator[None]:
    with memoised():
        yield


@pytest.fixture(autouse=True)
def seeded_masks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed the secrets of secure sums. They decide the rounding, and through the means' digests also who leads."""
    secret_bytes = random.Random(0).randbytes
    monkeypatch.setattr("swarm.round.aggregation.SecurePeerState", partial(SecurePeerState, random=secret_bytes))
