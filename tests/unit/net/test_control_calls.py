"""Calls to a real p2pd leave no connection open when they fail."""

import asyncio
from pathlib import Path

import pytest

from swarm.identity.key import Identity
from swarm.net.transport import StreamLostError
from swarm.node.discovery.network import open_network


def test_a_refused_and_a_cancelled_call_close_their_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Identity.generate().save(tmp_path / "key")
    connect = asyncio.open_unix_connection
    writers = list[asyncio.StreamWriter]()

    async def noting(path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect(path)
        writers.append(writer)
        if len(writers) == 2 and (task := asyncio.current_task()) is not None:
            task.cancel()
        return reader, writer

    async def call() -> None:
        async with open_network(tmp_path / "key", []) as network:
            monkeypatch.setattr(asyncio, "open_unix_connection", noting)
            nobody = Identity.generate().peer_id
            with pytest.raises(StreamLostError):
                await network.transport.open(nobody)
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(network.transport.is_connected(nobody))
            assert [writer.is_closing() for writer in writers] == [True, True]

    asyncio.run(call())
