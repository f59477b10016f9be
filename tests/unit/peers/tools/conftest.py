"""Fixtures that the tests of several tools share."""

import socket
from collections.abc import Iterator

import pytest

from tests.simulation import peer_identity
from tests.unit.peers.tools.lineage.withdrawn_run import WithdrawnRun, write_withdrawn_run


@pytest.fixture
def unreachable_address() -> Iterator[str]:
    """The address of a peer at a local port that the test holds, and that refuses connections."""
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        yield f"/ip4/127.0.0.1/tcp/{closed_port.getsockname()[1]}/p2p/{peer_identity(7).peer_id}"


@pytest.fixture(scope="session")
def withdrawn_run(tmp_path_factory: pytest.TempPathFactory) -> WithdrawnRun:
    """A peer's state folders in the course of a member's withdrawal of data."""
    return write_withdrawn_run(tmp_path_factory.mktemp("withdrawn"))
