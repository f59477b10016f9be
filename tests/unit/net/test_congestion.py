"""When the BBR congestion control is restarted on a TCP connection, and when it is left alone.

A sender restarts BBR every eight seconds, by switching the socket to Reno and back.
"""

import asyncio
import socket

import pytest

from swarm.net.tcp import bbr
from swarm.net.tcp.bbr import BbrRestarter
from swarm.platform.sockets import congestion_control
from tests.async_tests import in_real_time, in_virtual_time


class FakeSocket:
    """A socket that records every congestion control that it has had."""

    def __init__(self, congestion_control: bytes) -> None:
        self.history = [congestion_control]

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_CONGESTION)
        return self.history[-1].ljust(size, b"\0")

    def setsockopt(self, level: int, option: int, congestion_control: bytes) -> None:
        self.history.append(congestion_control)


async def send_for_twenty_seconds(connection: FakeSocket) -> None:
    restarter = BbrRestarter(connection)  # pyright: ignore[reportArgumentType]
    for _ in range(200):
        await asyncio.sleep(0.1)
        restarter.restart_if_due()


@in_virtual_time
async def test_bbr_is_restarted_within_ten_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bbr, "_can_return_to_bbr", lambda: True)
    connection = FakeSocket(b"bbr")

    await send_for_twenty_seconds(connection)

    assert connection.history == [b"bbr", b"reno", b"bbr", b"reno", b"bbr"]


@pytest.mark.parametrize(("congestion_control", "can_return_to_bbr"), [(b"cubic", True), (b"bbr", False)])
@in_virtual_time
async def test_restart_is_skipped_unless_bbr_is_in_use_and_can_be_restored(
    congestion_control: bytes, can_return_to_bbr: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bbr, "_can_return_to_bbr", lambda: can_return_to_bbr)
    connection = FakeSocket(congestion_control)

    await send_for_twenty_seconds(connection)

    assert connection.history == [congestion_control]


@in_real_time
async def test_a_real_connection_keeps_its_congestion_control() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        original = congestion_control(client)
        restarter = BbrRestarter(client)
        restarter._began_s -= 60  # This makes a restart due.

        restarter.restart_if_due()

        assert congestion_control(client) == original
