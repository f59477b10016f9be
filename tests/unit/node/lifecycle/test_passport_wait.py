"""A newcomer's wait for a member to sign its passport ends if its libp2p daemon dies. The daemon here is real."""

import asyncio
import os
import signal
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.net.daemon import Daemon
from swarm.node.lifecycle import preflight
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.preflight import Preflight
from tests.async_tests import in_real_time
from tests.simulation import peer_identity


@pytest.fixture
def server_address() -> Iterator[str]:
    """An address of the run's server, at a port where nobody listens."""
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        _, port = not_listening.getsockname()
        yield f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer_identity(1).peer_id}"


@in_real_time
async def test_a_wait_for_a_passport_ends_with_its_daemon(
    server_address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the newcomer would keep waiting for a run that can no longer reach it."""
    daemons: list[Daemon] = []
    start_daemon = Daemon.start

    async def start_and_remember_daemon(**options: Any) -> Daemon:
        daemons.append(await start_daemon(**options))
        return daemons[-1]

    async def pretend_to_reach_the_server(*args: object) -> Sequence[Multiaddr]:
        return [Multiaddr(server_address)]

    async def kill_the_daemon_and_wait_for_ever(*args: object) -> None:
        os.kill(daemons[0].pid, signal.SIGKILL)
        await asyncio.Event().wait()

    monkeypatch.setattr(Daemon, "start", start_and_remember_daemon)
    monkeypatch.setattr(preflight, "dial_all", pretend_to_reach_the_server)
    monkeypatch.setattr(Preflight, "_poll_for_passport", kill_the_daemon_and_wait_for_ever)
    config = NodeConfig(join=(server_address,), run_id="0" * 64, state=str(tmp_path))

    with pytest.raises(NetworkError, match="ended with code -9"):
        await asyncio.wait_for(Preflight(config).wait_for_passport(), timeout=20.0)
