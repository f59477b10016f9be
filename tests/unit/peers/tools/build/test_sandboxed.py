"""Tests how `tapestry build` talks to its sandboxed *worker*, the process that trains, and how it handles Ctrl+C.

The tests play the worker at one end of a socket pair. `relay_messages` shows each of its messages, and returns those
that say how it was confined and how it ended.
"""

import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from peers.machine.sandbox_level import SandboxChoice
from peers.tools.build import sandboxed
from peers.tools.build.folder import BuildError, work_folder
from peers.tools.build.jobs import STOP, Confined, Done, FromWorker, PhaseStarted, Score, Scoring, Step, Stopped
from peers.tools.build.sandboxed import relay_messages, run_sandboxed
from swarm.errors import StateError
from tests.unit.peers.tools.build.manifests import GOOD_EVALUATION

CONFINED = Confined("confined", "all of it")
LOADING = PhaseStarted(what="loading")
TRAINING = PhaseStarted(what="training")
DONE = Done(evaluation=GOOD_EVALUATION)
STOPPED = Stopped(step=7)


class Connection(NamedTuple):
    parent: socket.socket
    worker: socket.socket

    def send_from_worker(self, *messages: FromWorker) -> None:
        self.worker.sendall(b"".join(msgspec.json.encode(message) + b"\n" for message in messages))


@pytest.fixture
def connection() -> Iterator[Connection]:
    parent, worker = socket.socketpair()
    with parent, worker:
        yield Connection(parent, worker)


def press_ctrl_c_at(message_type: type) -> Callable[[FromWorker], None]:
    """Return a function for showing messages that is interrupted at every message of this type."""

    def show(message: FromWorker) -> None:
        if isinstance(message, message_type):
            raise KeyboardInterrupt

    return show


def test_all_messages_of_a_worker_are_relayed(connection: Connection) -> None:
    messages = [CONFINED, LOADING, TRAINING, Step(step=1, steps=2), Step(step=2, steps=2, loss=1.0), DONE]
    connection.send_from_worker(*messages)
    connection.worker.close()
    displayed: list[FromWorker] = []

    outcome = relay_messages(connection.parent, show=displayed.append)

    assert outcome == [CONFINED, DONE]
    assert displayed == messages


def test_interrupt_asks_a_training_worker_to_stop_and_waits_for_it(connection: Connection) -> None:
    connection.send_from_worker(CONFINED, TRAINING, Step(step=7, steps=9), STOPPED)
    connection.worker.shutdown(socket.SHUT_WR)

    outcome = relay_messages(connection.parent, show=press_ctrl_c_at(Step))

    assert outcome == [CONFINED, STOPPED]
    assert connection.worker.recv(100) == STOP


def test_messages_are_relayed_if_the_worker_exits_without_reading(connection: Connection) -> None:
    connection.send_from_worker(CONFINED, TRAINING, STOPPED)
    connection.parent.sendall(STOP)
    connection.worker.close()  # Closing a socket with unread data resets the connection.

    assert relay_messages(connection.parent, show=lambda _: None) == [CONFINED, STOPPED]


def test_interrupt_ends_a_worker_at_once_before_it_trains(connection: Connection) -> None:
    connection.send_from_worker(CONFINED, LOADING)

    with pytest.raises(KeyboardInterrupt):
        relay_messages(connection.parent, show=press_ctrl_c_at(PhaseStarted))


def test_a_second_interrupt_ends_a_training_worker_at_once(connection: Connection) -> None:
    connection.send_from_worker(TRAINING, Step(step=1, steps=9), Step(step=2, steps=9))

    with pytest.raises(KeyboardInterrupt):
        relay_messages(connection.parent, show=press_ctrl_c_at(Step))


def test_interrupt_ends_a_worker_that_does_not_stop_in_time(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandboxed, "STOP_LIMIT_S", 0.0)
    connection.send_from_worker(TRAINING, Step(step=1, steps=9))

    with pytest.raises(KeyboardInterrupt):
        relay_messages(connection.parent, show=press_ctrl_c_at(Step))


def test_a_worker_that_does_not_start_is_an_error_and_its_job_is_private(tmp_path: Path) -> None:
    scoring = Scoring(held_out={}, own=frozenset(), window=64, canaries=(), alternatives=1)
    job = Score(base="none", model="none", scoring=scoring, out=str(tmp_path))
    invalid_sandbox = SandboxChoice(requested_level="no such level")

    with pytest.raises(BuildError, match="ValueError"):
        run_sandboxed(job, tmp_path / "work", read=[], required="none", show=lambda _: None, sandbox=invalid_sandbox)

    job_file = work_folder(tmp_path / "work") / "job.json"
    assert not job_file.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def test_a_work_folder_that_cannot_be_created_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()

    with pytest.raises(StateError, match="cannot use"):
        work_folder(tmp_path / "file" / "below")
