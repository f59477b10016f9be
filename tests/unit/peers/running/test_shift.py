"""When a joined peer runs: it leaves for a pause and outside its hours, and comes back by itself."""

import io
import threading
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from peers.machine.fit import Planned
from peers.machine.needs import Choices
from peers.machine.resources import Room
from peers.running import control, shift
from peers.running.given import Tally
from peers.running.screen import Screen
from peers.running.shift import FREE_WITHIN_S, Shift
from peers.running.taking_part import Prepared, Summary
from swarm.node.config import NodeConfig

LIMIT_S = 20.0


class Peer:
    """Runs until it is stopped, or told to end by itself."""

    exported = None

    def __init__(self) -> None:
        self.limits: list[float | None] = []
        self.begun, self.ended = threading.Event(), threading.Event()

    def run(self) -> None:
        self.begun.set()
        assert self.ended.wait(LIMIT_S)

    def stop(self, trainer_limit_s: float | None = None) -> None:
        self.limits.append(trainer_limit_s)
        self.ended.set()


class Machine:
    """A shift in a thread, with the peers that it starts."""

    def __init__(self, state: Path, monkeypatch: pytest.MonkeyPatch, hours: str | None = None) -> None:
        self.state = state
        self.clock = datetime(2026, 1, 1, 23).timestamp()
        self.peers = [Peer() for _ in range(3)]
        waiting = iter(self.peers)
        monkeypatch.setattr(shift, "unix_s", lambda: self.clock)
        monkeypatch.setattr(Prepared, "peer", lambda *_: next(waiting))
        console = Console(file=io.StringIO())
        settings: Any = NodeConfig(join=(), state=str(state))
        prepared = Prepared(
            settings=settings,
            training=None,  # pyright: ignore[reportArgumentType]
            planned=Planned(room=Room(memory_bytes=None), choices=Choices()),
            is_known=True,
            console=console,
        )
        control.begin(state)
        screen = Screen(console, Tally(state), Summary())
        self.shift = Shift(prepared, state, (hours and control.parse_hours(hours)) or None, screen)
        self.thread = threading.Thread(target=self.shift.run, daemon=True)
        self.thread.start()

    def end(self) -> None:
        self.shift.stop()
        self.thread.join(LIMIT_S)
        assert not self.thread.is_alive()


def test_a_pause_ends_the_trainer_soon_and_resuming_starts_another_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(tmp_path, monkeypatch)
    first, second, _ = machine.peers
    assert first.begun.wait(LIMIT_S) and not control.rests(tmp_path)
    control.pause(tmp_path)
    assert first.ended.wait(LIMIT_S) and first.limits == [FREE_WITHIN_S]
    assert not second.begun.wait(0.1)
    assert control.resume(tmp_path) and second.begun.wait(LIMIT_S)
    machine.end()
    assert second.limits == [None]


def test_a_peer_works_at_its_hours(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path, monkeypatch, "22-7")
    first, second, third = machine.peers
    assert first.begun.wait(LIMIT_S)
    machine.clock += 9 * 3600
    assert first.ended.wait(LIMIT_S) and first.limits == [None]  # it ends its step in peace
    assert not second.begun.wait(0.1)
    machine.clock += 15 * 3600
    assert second.begun.wait(LIMIT_S)
    machine.end()
    assert not third.begun.is_set()


def test_a_peer_that_has_ended_by_itself_is_not_started_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path, monkeypatch)
    assert machine.peers[0].begun.wait(LIMIT_S)
    machine.peers[0].ended.set()
    machine.thread.join(LIMIT_S)
    assert not machine.thread.is_alive() and not machine.peers[1].begun.is_set()
