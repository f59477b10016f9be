"""Keeps the peer of a Windows service running, which Task Scheduler alone cannot do.

Task Scheduler starts a program, but it sets no variables, keeps no output, ignores the exit code, and stops a task by
killing it. So the task runs this loop, which starts the peer as its child, as systemd would.
"""

import os
import shutil
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from swarm.clock import pause_s, process_s
from swarm.platform.files import remove_file
from swarm.platform.locks import lock_file
from swarm.platform.processes import start_child
from swarm.platform.program import Program

LOG_NAME = "service.log"
MAX_LOG_BYTES = 4 * 2**20
"""The size at which the log moves to `service.log.1`, where it replaces the previous one."""
# Two files beside the definition connect the loop with the `tapestry service` commands.
LOCK_SUFFIX = ".lock"
"""The loop locks this file while it runs."""
STOP_SUFFIX = ".stop"
"""The loop stops its peer and ends once this file exists."""
_POLL_S = 0.25
_LAST_OUTPUT_LIMIT_S = 2.0


class ServiceDefinition(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the service's JSON file."""

    command: list[str]
    environment: dict[str, str]
    state: str
    restart_s: float
    """The time between a failure and the next start."""
    stop_s: float
    """The time after which a peer that was asked to stop is killed."""


def read_definition(file: Path) -> ServiceDefinition:
    """Read the service's file. Raises OSError or msgspec.DecodeError."""
    return msgspec.json.decode(file.read_bytes(), type=ServiceDefinition)


def keep_running(file: Path) -> None:
    """Run the service that a file defines, until its peer has no work left or a stop is requested."""
    service = read_definition(file)
    stop_file = file.with_suffix(STOP_SUFFIX)
    remove_file(stop_file, missing_ok=True)  # It was meant for an earlier loop.
    try:
        lock = lock_file(file.with_suffix(LOCK_SUFFIX))
    except BlockingIOError:  # The service runs already.
        return

    try:
        while not stop_file.exists():
            code = _run_peer(service, stop_file)
            _append_to_log(Path(service.state), b"the peer has ended with code %d\n" % code)
            if code == 0:
                return
            restart_at_s = process_s() + service.restart_s
            while process_s() < restart_at_s and not stop_file.exists():
                pause_s(_POLL_S)
    finally:
        os.close(lock)


def _run_peer(service: ServiceDefinition, stop_file: Path) -> int:
    """Run the peer once, and return its exit code."""
    state = Path(service.state)
    environment = {**os.environ, **service.environment}
    program = Program(service.command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment, cwd=state)
    try:
        peer = start_child(program)
    except OSError as error:  # For example, the state folder's disk may not be attached yet.
        _append_to_log(state, f"the peer does not start: {error}\n".encode())
        return 1
    logger = threading.Thread(target=_log_output, args=(peer.stdout, state), daemon=True)
    logger.start()

    while peer.poll() is None and not stop_file.exists():
        pause_s(_POLL_S)
    peer.terminate()
    with suppress(subprocess.TimeoutExpired):
        peer.wait(service.stop_s)
    peer.kill()  # On Windows, this also ends whatever a crashed peer has left behind.
    logger.join(_LAST_OUTPUT_LIMIT_S)
    return peer.wait()


def _log_output(output: IO[bytes], state: Path) -> None:
    with output:
        for line in output:
            _append_to_log(state, line)


def _append_to_log(state: Path, line: bytes) -> None:
    """Write one line, or drop it if the disk is full, because the peer would block if nobody read its output."""
    log = state / LOG_NAME
    with suppress(OSError), log.open("ab") as file:
        if file.tell() >= MAX_LOG_BYTES:
            shutil.copyfile(log, state / f"{LOG_NAME}.1")  # Windows cannot rename a log that somebody is reading.
            file.truncate(0)
        file.write(line)
