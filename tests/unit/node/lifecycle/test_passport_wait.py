"""A newcomer that waits for its passport needs a daemon: the wait ends when that daemon dies. With a real p2pd."""

import asyncio
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.net.daemon import Daemon
from swarm.node.lifecycle import preflight
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.preflight import Preflight
from tests.simulation import peer_identity


def test_a_wait_for_a_passport_ends_with_its_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the newcomer would keep waiting for a run that can no longer reach it."""
    started: list[Daemon] = []
    start = Daemon.start

    async def noted(**settings: Any) -> Daemon:
        started.append(await start(**settings))
        return started[-1]

    async def answers(*_: object) -> Sequence[Multiaddr]:
        return [preflight.parse_join_address(address)]

    async def waits(*_: object) -> None:
        os.kill(started[0].pid, signal.SIGKILL)
        await asyncio.Event().wait()

    address = f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(1).peer_id}"
    monkeypatch.setattr(Daemon, "start", noted)
    monkeypatch.setattr(preflight, "dial_all", answers)
    monkeypatch.setattr(Preflight, "_poll_for_passport", waits)

    async def main() -> None:
        async with asyncio.timeout(20.0):
            await Preflight(NodeConfig(join=(address,), run_id="0" * 64, state=str(tmp_path))).wait_for_passport()

    with pytest.raises(NetworkError, match="ended with code -9"):
        asyncio.run(main())
