"""The parent of a sandboxed worker relays all its messages, stops it cleanly, and reports why it failed."""

import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from peers.machine.sandbox_level import SandboxChoice
from peers.tools.build import sandboxed
from peers.tools.build.folder import BuildError, work_folder
from peers.tools.build.jobs import STOP, Confined, Done, FromWorker, PhaseStarted, Score, Scoring, Step, Stopped
from peers.tools.build.sandboxed import relay_messages, run_sandboxed
from swarm.errors import StateError
from tests.unit.peers.tools.build.manifests import GOOD_EVALUATION

WALLS = Confined("confined", "all of it")
TRAINING = PhaseStarted(what="training")
LOADING = PhaseStarted(what="loading")
DONE = Done(evaluation=GOOD_EVALUATION)
STOPPED = Stopped(step=7)


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours, theirs


def notify(theirs: socket.socket, *messages: FromWorker) -> None:
    theirs.sendall(b"".join(msgspec.json.encode(message) + b"\n" for message in messages))


class Presses:
    """Presses Ctrl+C while a message of this kind is shown."""

    def __init__(self, kind: type) -> None:
        self._kind = kind

    def __call__(self, message: FromWorker) -> None:
        if isinstance(message, self._kind):
            raise KeyboardInterrupt


def test_all_messages_of_a_worker_are_relayed(ends: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = ends
    said = (WALLS, LOADING, TRAINING, Step(step=1, steps=2), Step(step=2, steps=2, loss=1.0), DONE)
    notify(theirs, *said)
    theirs.close()
    seen: list[FromWorker] = []
    assert relay_messages(ours, seen.append) == [WALLS, DONE]
    assert seen == list(said)


def test_interrupt_asks_a_training_worker_to_stop_and_waits_for_it(ends: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = ends
    notify(theirs, WALLS, TRAINING, Step(step=7, steps=9), STOPPED)
    theirs.shutdown(socket.SHUT_WR)
    assert relay_messages(ours, Presses(Step)) == [WALLS, STOPPED]
    assert theirs.recv(100) == STOP


def test_messages_are_relayed_if_the_worker_exits_without_reading(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    ours, theirs = ends
    notify(theirs, WALLS, TRAINING, STOPPED)
    ours.sendall(STOP)
    theirs.close()
    assert relay_messages(ours, lambda message: None) == [WALLS, STOPPED]


def test_interrupt_ends_the_worker_at_once_if_it_cannot_save(
    ends: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = ends
    notify(theirs, WALLS, LOADING)
    with pytest.raises(KeyboardInterrupt):
        relay_messages(ours, Presses(PhaseStarted))
    notify(theirs, TRAINING, Step(step=1, steps=9), Step(step=2, steps=9))
    with pytest.raises(KeyboardInterrupt):
        relay_messages(ours, Presses(Step))
    notify(theirs, TRAINING, Step(step=1, steps=9))
    monkeypatch.setattr(sandboxed, "STOP_LIMIT_S", 0.0)
    with pytest.raises(KeyboardInterrupt):
        relay_messages(ours, Presses(Step))


def test_a_worker_that_does_not_start_is_an_error_and_its_job_is_private(tmp_path: Path) -> None:
    scoring = Scoring(held_out={}, own=frozenset(), window=64, canaries=(), alternatives=1)
    job = Score(base="none", model="none", scoring=scoring, out=str(tmp_path))
    broken = SandboxChoice(requested_level="no such level")
    with pytest.raises(BuildError, match="ValueError"):
        run_sandboxed(job, tmp_path / "work", read=[], required="none", show=lambda _: None, sandbox=broken)
    assert (work_folder(tmp_path / "work") / "job.json").stat().st_mode & 0o077 == 0
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="cannot use"):
        work_folder(tmp_path / "file" / "below")
