"""Runs `tapestry bootstrap` as a child process, so that a run's host needs no second terminal."""

import os
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from swarm import events
from swarm.clock import pause_s, process_s
from swarm.errors import NetworkError
from swarm.events.tail import LOG_NAME as EVENT_LOG_NAME
from swarm.events.tail import Tail
from swarm.net.invite import Invite
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.platform.processes import start_detached
from swarm.platform.program import Program

STATE_NAME = "server"
"""The server's state folder within the run's folder, unless the host names another."""
LOG_NAME = "server.log"
_STOP_TIMEOUT_S = 60.0
"""A server saves the model when it stops."""
_POLL_S = 0.5
_LOG_TAIL_BYTES = 4096
_ERROR_PREFIX = "tapestry: "
_INVITE_LINE = re.compile(rb'(?:tapestry join |swarm\.join\(")(\w+)')
"""The last line that the server prints. With `--json` it would also log its routine, and bury its warnings."""


class ServerProcess:
    """The server of the run in `folder`, as a context manager. It continues after the finish, until the block ends.

    Ctrl+C in the terminal does not reach it, so the host's own peer can leave the run in good order first.
    """

    def __init__(self, folder: Path, arguments: Sequence[str] = (), *, state: Path | None = None) -> None:
        """Prepare the server. `arguments` are further options of `tapestry bootstrap`, such as `--listen`."""
        self.state = state or folder / STATE_NAME
        self.log_file = folder / LOG_NAME
        command = [sys.executable, "-P", "-m", "peers", "bootstrap", "--stay"]
        self._argv = [*command, f"--charter={folder / CHARTER_NAME}", f"--state={self.state}", *arguments]
        self._event_log = Tail(self.state / EVENT_LOG_NAME)
        self._is_run_resting = False

    def __enter__(self) -> ServerProcess:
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

    def wait_until_listening(self) -> str:
        """Return the server's invite as soon as peers can dial it.

        Raises:
            NetworkError: The server has ended instead. The message is the server's own.
        """
        assert self._process.stdout is not None
        for line in self._process.stdout:
            printed = _INVITE_LINE.match(line)
            if printed:
                return printed[1].decode()
        self._process.wait()
        raise self.failure()

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def is_run_resting(self) -> bool:
        """Return whether the run has trained on its planned tokens, according to the server's event log."""
        with suppress(OSError):  # The next call tries again.
            for line in self._event_log.lines():
                with suppress(msgspec.DecodeError):  # A killed server may have left a line unfinished.
                    event = events.decode_line(line).event
                    if isinstance(event, events.NodeStarted | events.RestBegan | events.RestEnded):
                        self._is_run_resting = isinstance(event, events.RestBegan)
        return self._is_run_resting and not self._event_log.has_more

    def wait_until_unused(self, limit_s: float) -> None:
        """Wait until no peer is connected to the server any more, but at most for this long."""
        deadline_s = process_s() + limit_s
        while self._has_connections() and process_s() < deadline_s:
            pause_s(_POLL_S)

    def _has_connections(self) -> bool:
        """Return whether somebody is connected to a port on which the server listens."""
        try:
            sockets = psutil.Process(self._process.pid).net_connections("tcp")
        except psutil.Error:  # It has ended.
            return False
        ports = {entry.laddr[1] for entry in sockets if entry.laddr and entry.status == psutil.CONN_LISTEN}
        accepted = [entry for entry in sockets if entry.laddr and entry.laddr[1] in ports]
        return any(entry.status == psutil.CONN_ESTABLISHED for entry in accepted)

    def messages(self) -> list[str]:
        """Return the last warnings and notes that the server has logged since this start."""
        with self.log_file.open("rb") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(self._log_start, size - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").splitlines()

    def failure(self) -> NetworkError:
        """Return an error with the cause that the server has logged before it ended."""
        causes = [line.removeprefix(_ERROR_PREFIX) for line in self.messages() if line.startswith(_ERROR_PREFIX)]
        if causes:
            return NetworkError(causes[-1])
        return NetworkError(f"the run's server has ended unexpectedly: see {self.log_file}, and start again to resume")


def direct_addresses(listen: str, invite: Invite) -> list[str]:
    """Return the server's address on this machine, because many routers forward a port only from outside."""
    if listen.endswith("/tcp/0"):
        return []
    address = listen.replace("/ip4/0.0.0.0/", "/ip4/127.0.0.1/").replace("/ip6/::/", "/ip6/::1/")
    _, _, server_id = invite.addresses[0].rpartition("/")
    return [f"{address}/p2p/{server_id}"]


def peer_listen_address(listen: str) -> str:
    """Return where the host's own peer listens, which is on the server's interface but at any free port."""
    return re.sub(r"/tcp/\d+", "/tcp/0", listen)
