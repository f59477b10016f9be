"""When BBR congestion control is restarted on a connection, and when it is left alone."""

import asyncio
import socket

import pytest

from benchmarks.memory_network import run_virtual
from swarm.net.tcp import bbr
from swarm.net.tcp.bbr import BbrRestarter


class FakeSocket:
    """Remembers which congestion controls it was given."""

    def __init__(self, name: bytes) -> None:
        self.names = [name]

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_CONGESTION)
        return self.names[-1].ljust(size, b"\0")

    def setsockopt(self, level: int, option: int, name: bytes) -> None:
        self.names.append(name)


def after_a_long_round(name: bytes) -> list[bytes]:
    """The congestion controls that a connection was given while it sent for 20 seconds."""

    async def main() -> list[bytes]:
        tcp = FakeSocket(name)
        restarts = BbrRestarter(tcp)  # pyright: ignore[reportArgumentType]
        for _ in range(200):
            await asyncio.sleep(0.1)
            restarts.restart_if_due()
        return tcp.names

    return run_virtual(main())


def test_bbr_is_restarted_within_ten_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bbr, "_can_return_to_bbr", lambda: True)
    assert after_a_long_round(b"bbr") == [b"bbr", b"reno", b"bbr", b"reno", b"bbr"]


def test_restart_is_skipped_unless_bbr_is_in_use_and_can_be_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bbr, "_can_return_to_bbr", lambda: True)
    assert after_a_long_round(b"cubic") == [b"cubic"]
    monkeypatch.setattr(bbr, "_can_return_to_bbr", lambda: False)
    assert after_a_long_round(b"bbr") == [b"bbr"]


def test_a_real_connection_keeps_its_congestion_control() -> None:
    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as tcp:
            before = bbr._congestion_control(tcp)
            restarts = BbrRestarter(tcp)
            restarts._began_s -= 60
            restarts.restart_if_due()
            assert bbr._congestion_control(tcp) == before

    asyncio.run(main())
