"""Runs a worker in the sandbox, passes its messages on, and ends it cleanly on Ctrl+C.

The worker gets the sandbox of a trainer (`swarm.sandbox`): no network, and only the files of its job. It
always dies with this process.
"""

import os
import select
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.machine.sandbox_level import HIGHEST, SandboxChoice
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import STOP, Confined, Doing, Done, FromWorker, Job, Stopped
from peers.training.launcher import Launch
from swarm.clock import process_s
from swarm.node.lifecycle.spawn import describe_exit, make_shared_fd, read_cause
from swarm.sandbox.levels import LEVELS, NONE
from swarm.sandbox.start import Scratch, start_sandboxed

STOP_LIMIT_S = 30.0
"""Seconds for a training worker to write a checkpoint after Ctrl+C; then it is killed, and the last one counts."""
_READ_BYTES = 65_536
_LOOK_S = 0.2
_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class WorkerOutcome:
    """A worker's outcome."""

    done: Done
    isolation: str
    """The isolation level that the worker reports."""


def run_sandboxed(
    job: Job,
    folder: Path,
    *,
    read: Sequence[Path],
    required: str,
    show: Callable[[FromWorker], None],
    ranks: int = 1,
    sandbox: SandboxChoice = HIGHEST,
) -> WorkerOutcome:
    """Runs a job to its end. Ctrl+C lets a training worker write a checkpoint; a second one ends it at once.

    Args:
        job: the job, with its output folder in `work_folder(folder)`.
        folder: private to this job.
        read: files and folders that the worker may read.
        required: the policy forbids training below this isolation level.
        show: called with every message of the worker.
        ranks: processes that train together, each on a device of its own.
        sandbox: as trials have found it for this machine.

    Raises:
        BuildError: the job failed; the message is its cause.
        KeyboardInterrupt: the job was ended early; its checkpoints are kept.
    """
    scratch = Scratch(folder)
    path = scratch.path / "job.json"
    path.unlink(missing_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, _OWNER_ONLY), "wb") as file:
        file.write(msgspec.json.encode(job))
    ours, theirs = socket.socketpair()
    shared_fd = make_shared_fd()
    command = [sys.executable, "-P", "-m", "peers.tools.build.worker", str(path.absolute())]
    if ranks > 1:
        launch = Launch(ranks=ranks, threads=1, control_fd=theirs.fileno(), shared_fd=shared_fd)
        launcher = [sys.executable, "-P", "-m", "peers.training.launcher"]
        command = [*launcher, msgspec.json.encode(launch).decode(), *command]
    errors = scratch.path / "errors.log"
    with ours, errors.open("wb") as log:
        process = start_sandboxed(
            command,
            control_fd=theirs.fileno(),
            shared_fd=shared_fd,
            programs=(str(Path(__file__).parents[2]),),
            data=read,
            scratch=scratch,
            output=log,
            errors=log,
            required=max(required, sandbox.lowest, key=LEVELS.index),
            highest=sandbox.highest,
            has_driver=sandbox.has_driver,
        )
        theirs.close()
        os.close(shared_fd)
        try:
            told = relay_messages(ours, show)
        except BaseException:
            process.kill()
            raise
        finally:
            code = process.wait()
    match told[-1] if told else None:
        case Done() as done:
            return WorkerOutcome(done, next((each.isolation for each in told if isinstance(each, Confined)), NONE))
        case Stopped():
            raise KeyboardInterrupt
        case _:
            cause = read_cause(errors.read_bytes(), code)
            raise BuildError(cause or f"the process that trains {describe_exit(code)}")


def relay_messages(ours: socket.socket, show: Callable[[FromWorker], None]) -> list[Confined | Done | Stopped]:
    """Passes a worker's messages on until it closes its end. Returns its messages about isolation and outcome.

    Raises:
        KeyboardInterrupt: Ctrl+C, unless it is the first one while the worker trains; or the worker did not stop in
            time.
    """
    decoder = msgspec.json.Decoder(FromWorker)
    told: list[Confined | Done | Stopped] = []
    buffer = b""
    is_training = False
    asked_s: float | None = None
    while True:
        try:
            while b"\n" in buffer:
                line, buffer = buffer.split(b"\n", 1)
                message: FromWorker = decoder.decode(line)
                if isinstance(message, Confined | Done | Stopped):
                    told.append(message)
                elif isinstance(message, Doing):
                    is_training = message.what == "training"
                show(message)
            if select.select([ours], [], [], _LOOK_S)[0]:
                try:
                    data = ours.recv(_READ_BYTES)
                except ConnectionResetError:  # the worker has ended without reading its last message
                    data = b""
                if not data:
                    return told
                buffer += data
            elif asked_s is not None and process_s() - asked_s > STOP_LIMIT_S:
                raise KeyboardInterrupt
        except KeyboardInterrupt:
            if asked_s is not None or not is_training:
                raise
            asked_s = process_s()
            with suppress(ConnectionError):  # the worker has just ended by itself
                ours.sendall(STOP)
