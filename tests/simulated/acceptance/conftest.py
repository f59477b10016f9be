"""A fixture that closes the ledgers which a test has opened."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.simulated.acceptance.gated_peer import GatedPeer, open_gated_peer

Opener = Callable[..., GatedPeer]


@pytest.fixture
def opened() -> Iterator[Opener]:
    """`open_gated_peer`, closed at the end."""
    with ExitStack() as stack:

        def open_one(data: Path, state: Path, *, min_contributors: int = 3) -> GatedPeer:
            office = open_gated_peer(data, state, min_contributors=min_contributors)
            stack.callback(office.ledger.close)
            return office

        yield open_one
