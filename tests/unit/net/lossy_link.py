"""A fixture that makes every lane (a direct TCP connection for bulk data) look as if it lost packets."""

import socket

import pytest

from swarm.net.tcp import lane, stripes


@pytest.fixture
def lossy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make lanes look distant, lossy and without BBR, so that they spread their frames over parallel connections."""
    find_writable = stripes._writable
    is_full: dict[socket.socket, bool] = {}

    def find_writable_every_other_time(sockets: dict[int, socket.socket]) -> list[int]:
        """Report full send buffers at every other call, which loopback would never have."""
        first_socket = next(iter(sockets.values()))
        is_full[first_socket] = not is_full.get(first_socket, False)
        return [] if is_full[first_socket] else find_writable(sockets)

    monkeypatch.setattr(lane, "is_distant", lambda _: True)
    monkeypatch.setattr(lane, "select_bbr", lambda _: False)
    monkeypatch.setattr(stripes, "is_window_small", lambda _: True)
    monkeypatch.setattr(stripes, "is_loss_limited", lambda _: True)
    monkeypatch.setattr(stripes, "_writable", find_writable_every_other_time)
    monkeypatch.setattr(stripes, "_DOUBLE_EVERY_S", 0.0)
