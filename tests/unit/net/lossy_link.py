"""A link that loses packets."""

import socket

import pytest

from swarm.net.tcp import lane, stripes


@pytest.fixture
def lossy(monkeypatch: pytest.MonkeyPatch) -> None:
    writable = stripes._writable
    is_full = dict[socket.socket, bool]()

    def every_other_time(sockets: dict[int, socket.socket]) -> list[int]:
        first = next(iter(sockets.values()))
        is_full[first] = not is_full.get(first)
        return [] if is_full[first] else writable(sockets)

    monkeypatch.setattr(lane, "is_distant", lambda _: True)
    monkeypatch.setattr(lane, "select_bbr", lambda _: False)
    monkeypatch.setattr(stripes, "is_window_small", lambda _: True)
    monkeypatch.setattr(stripes, "is_loss_limited", lambda _: True)
    monkeypatch.setattr(stripes, "_writable", every_other_time)
    monkeypatch.setattr(stripes, "_DOUBLE_EVERY_S", 0.0)
