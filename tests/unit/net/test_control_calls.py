"""Calls to a real p2pd, the libp2p daemon, leave no connection to its control socket open when they fail."""

import asyncio
from pathlib import Path

import pytest

from swarm.identity.key import Identity
from swarm.net.transport import StreamLostError
from swarm.node.discovery.network import open_network
from tests.async_tests import in_real_time
from tests.unit.net.keys import make_key_file


class ConnectionSpy:
    """Replaces `asyncio.open_unix_connection`, and keeps the writer of each connection."""

    def __init__(self) -> None:
        self.writers: list[asyncio.StreamWriter] = []
        self.cancels_caller = False
        self._connect = asyncio.open_unix_connection

    async def __call__(self, path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await self._connect(path)
        self.writers.append(writer)
        if self.cancels_caller:
            caller = asyncio.current_task()
            assert caller is not None
            caller.cancel()
        return reader, writer


@in_real_time
async def test_a_refused_and_a_cancelled_call_close_their_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unknown_peer = Identity.generate().peer_id
    spy = ConnectionSpy()
    async with open_network(make_key_file(tmp_path / "key"), listen=[]) as network:
        monkeypatch.setattr(asyncio, "open_unix_connection", spy)

        with pytest.raises(StreamLostError):
            await network.transport.open(unknown_peer)

        spy.cancels_caller = True
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(network.transport.is_connected(unknown_peer))
        spy.cancels_caller = False

        refused_call, cancelled_call = spy.writers
        assert refused_call.is_closing()
        assert cancelled_call.is_closing()
