"""Fixtures that the tests of several tools share."""

import socket
from collections.abc import Iterator

import pytest

from tests.simulation import peer_identity


@pytest.fixture
def unreachable_address() -> Iterator[str]:
    """The address of a peer at a local port that the test holds, and that refuses connections."""
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        yield f"/ip4/127.0.0.1/tcp/{closed_port.getsockname()[1]}/p2p/{peer_identity(7).peer_id}"
