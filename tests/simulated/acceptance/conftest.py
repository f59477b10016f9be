"""Fixtures for the acceptance tests."""

import socket
from collections.abc import Iterator

import pytest

from tests.simulated.acceptance.gated_peer import SAME_REGION_PEER


@pytest.fixture
def unused_invite() -> Iterator[str]:
    """An address for commands that must fail before they connect. The test holds its port, and nobody answers there."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        _, port = holder.getsockname()
        yield f"/ip4/127.0.0.1/tcp/{port}/p2p/{SAME_REGION_PEER}"
