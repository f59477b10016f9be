"""Runs a build's worker in the sandbox, relays its messages, and stops it cleanly on Ctrl+C.

The *worker* is the process that trains or scores a member's own model (`worker.py`). It gets the same sandbox as a
trainer (`swarm.sandbox`), so it has no network and sees only the files of its job. It always dies with this process.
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
from peers.tools.build.jobs import STOP, Confined, Done, FromWorker, Job, PhaseStarted, Stopped
from peers.training.launcher import Launch
from swarm.clock import process_s
from swarm.node.lifecycle.spawn import describe_exit, read_cause
from swarm.platform.files import open_descriptor, remove_file
from swarm.platform.memory import make_shared_fd
from swarm.sandbox.levels import LEVELS, NONE
from swarm.sandbox.start import Scratch, start_sandboxed

STOP_LIMIT_S = 30.0
"""How long a worker may take to write a checkpoint after Ctrl+C. Then it is killed, and its last checkpoint counts."""
_READ_BYTES = 65_536
_POLL_INTERVAL_S = 0.2
_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class WorkerOutcome:
    """The result of a job that ran to its end."""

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
    """Run a job to its end. Ctrl+C lets a training worker write a checkpoint, and a second one kills it at once.

    Args:
        job: the job, whose output folder is `work_folder(folder)`.
        folder: a folder that is private to this job.
        read: the files and folders that the worker may read.
        required: the lowest isolation level at which the policy allows training.
        show: called with every message of the worker.
        ranks: the number of processes that train together, each on a device of its own.
        sandbox: the levels that trials have found to work on this machine.

    Raises:
        BuildError: the job failed; the message is its cause.
        KeyboardInterrupt: the job was interrupted; its checkpoints are kept.
    """
    scratch = Scratch(folder)
    job_path = scratch.path / "job.json"
    remove_file(job_path, missing_ok=True)
    # The job contains the canaries, so the file is private from the moment at which it exists.
    with os.fdopen(open_descriptor(job_path, os.O_WRONLY | os.O_CREAT, _OWNER_ONLY), "wb") as file:
        file.write(msgspec.json.encode(job))

    control, worker_control = socket.socketpair()
    shared_fd = make_shared_fd()  # the sandbox passes one on to every trainer, although a worker shares no vectors
    command = [sys.executable, "-P", "-m", "peers.tools.build.worker", str(job_path.absolute())]
    if ranks > 1:
        launch = Launch(ranks=ranks, threads=1, control_fd=worker_control.fileno(), shared_fd=shared_fd)
        launcher = [sys.executable, "-P", "-m", "peers.training.launcher"]
        command = [*launcher, msgspec.json.encode(launch).decode(), *command]

    log_path = scratch.path / "errors.log"
    with control, log_path.open("wb") as log:
        process = start_sandboxed(
            command,
            control_fd=worker_control.fileno(),
            shared_fd=shared_fd,
            programs=(str(Path(__file__).parents[2]),),
            data=read,
            scratch=scratch,
            output=log,
            errors=log,
            required=max(required, sandbox.min_level, key=LEVELS.index),
            highest=sandbox.requested_level,
            has_driver=sandbox.has_driver,
        )
        worker_control.close()
        os.close(shared_fd)
        try:
            messages = relay_messages(control, show)
        except BaseException:
            process.kill()
            raise
        finally:
            exit_code = process.wait()

    last_message = messages[-1] if messages else None
    match last_message:
        case Done():
            return WorkerOutcome(last_message, _reported_isolation(messages))
        case Stopped():
            raise KeyboardInterrupt
        case _:
            cause = read_cause(log_path.read_bytes(), exit_code)
            raise BuildError(cause or f"the process that trains {describe_exit(exit_code)}")


def _reported_isolation(messages: Sequence[FromWorker]) -> str:
    for message in messages:
        if isinstance(message, Confined):
            return message.isolation
    return NONE


def relay_messages(control: socket.socket, show: Callable[[FromWorker], None]) -> list[Confined | Done | Stopped]:
    """Pass a worker's messages to `show` until it closes its socket, and return those about isolation and outcome.

    The first Ctrl+C during training asks the worker to write a checkpoint and stop.

    Raises:
        KeyboardInterrupt: there was any other Ctrl+C, or the worker did not stop in time.
    """
    decoder = msgspec.json.Decoder(FromWorker)
    outcomes: list[Confined | Done | Stopped] = []
    buffer = b""
    is_training = False
    stop_requested_s: float | None = None
    while True:
        try:
            while b"\n" in buffer:
                line, buffer = buffer.split(b"\n", 1)
                message: FromWorker = decoder.decode(line)
                if isinstance(message, Confined | Done | Stopped):
                    outcomes.append(message)
                elif isinstance(message, PhaseStarted):
                    is_training = message.what == "training"
                show(message)

            ready, _, _ = select.select([control], [], [], _POLL_INTERVAL_S)
            if ready:
                data = _receive(control)
                if not data:
                    return outcomes
                buffer += data
            elif stop_requested_s is not None and process_s() - stop_requested_s > STOP_LIMIT_S:
                raise KeyboardInterrupt  # the worker is too slow to stop, which counts as a second Ctrl+C
        except KeyboardInterrupt:
            if stop_requested_s is not None or not is_training:
                raise
            stop_requested_s = process_s()
            with suppress(ConnectionError):  # the worker has just exited by itself
                control.sendall(STOP)


def _receive(control: socket.socket) -> bytes:
    """Return the next bytes from the worker, which are empty once it has exited."""
    try:
        return control.recv(_READ_BYTES)
    except ConnectionResetError:  # the worker has exited without reading the request to stop
        return b""
