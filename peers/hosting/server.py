"""Runs `tapestry bootstrap` as a child process, so that a run's host needs no second terminal."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from swarm.errors import NetworkError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.platform.processes import start_detached
from swarm.platform.program import Program

STATE_NAME = "server"
"""The server's state folder, within the run's folder."""
LOG_NAME = "server.log"
_STOP_TIMEOUT_S = 60.0
"""A server saves the model when it stops."""
_LOG_TAIL_BYTES = 4096
_ERROR_PREFIX = "tapestry: "


class Announcement(msgspec.Struct, frozen=True):
    """The fields of `tapestry bootstrap --json` that a host needs."""

    invite: str
    join: str
    """The server's first multiaddress."""


class ServerProcess:
    """The server of the run in `folder`, as a context manager. It continues after the finish, until the block ends.

    Ctrl+C in the terminal does not reach it, so the host's own peer can leave the run in good order first.
    """

    def __init__(self, folder: Path, arguments: Sequence[str] = ()) -> None:
        """Prepare the server. `arguments` are further options of `tapestry bootstrap`, such as `--listen`."""
        self.state = folder / STATE_NAME
        self.log_file = folder / LOG_NAME
        command = [sys.executable, "-P", "-m", "peers", "bootstrap", "--stay", "--json"]
        self._argv = [*command, f"--charter={folder / CHARTER_NAME}", f"--state={self.state}", *arguments]

    def __enter__(self) -> "ServerProcess":
        with self.log_file.open("ab") as log:
            self._log_start = log.tell()
            self._process = start_detached(Program(self._argv, stdout=subprocess.PIPE, stderr=log))
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        try:
            self._process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            pass
        finally:  # also after a second Ctrl+C
            self._process.kill()
            self._process.communicate()

    def wait_until_listening(self) -> Announcement:
        """Return the server's invite as soon as peers can dial it.

        Raises:
            NetworkError: The server has ended instead. The message is the server's own.
        """
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            self._process.wait()
            raise self.failure()
        return msgspec.json.decode(line, type=Announcement)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def failure(self) -> NetworkError:
        """Return an error with the cause that the server has logged before it ended."""
        with self.log_file.open("rb") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start, size - _LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
        causes = [line.removeprefix(_ERROR_PREFIX) for line in lines if line.startswith(_ERROR_PREFIX)]
        if causes:
            return NetworkError(causes[-1])
        return NetworkError(f"the run's server has ended unexpectedly: see {self.log_file}, and start again to resume")
