"""Helpers that run `run_as_process` commands as processes, and observe their output, events, ledgers and /proc entries."""

import json
import os
import pty
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from peers.cli.app import app
from swarm import events
from swarm.net.lifeline import tie_to_parent
from swarm.node.lifecycle.spawn import make_shared_fd
from tests.no_buses import NO_BUSES

LIMIT_S = 240.0
"""Longest wait for anything; only a machine in trouble comes near it."""
MAX_OUTPUT_BYTES = 1_000_000
_INHERITED = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
ENVIRONMENT = {**_INHERITED, "OMP_NUM_THREADS": "1", "TAPESTRY_DEDICATED": "1", "COLUMNS": "200", "TERM": "xterm"}
ENVIRONMENT |= NO_BUSES  # labs run without conftest.py
COMMAND = (sys.executable, "-m", "peers")
PEER_SUBPROCESSES = ("swarm.node", "peers.training.trainer", "p2pd")
"""Processes of a peer, by words in their command lines."""
STAND_IN_TRAINER = ("--trainer", shlex.join(["python", str(Path(__file__).with_name("stand_in.py"))]))
"""Options of a peer whose trainer is not under test."""
_HAS_ENDED = (FileNotFoundError, ProcessLookupError)
"""Errors of reading about an ended process in /proc. The latter comes if it ends between opening and reading."""


def wait_for(what: str, is_there: Callable[[], bool], limit_s: float = LIMIT_S) -> None:
    """Returns as soon as `is_there`; fails the test after `limit_s`."""
    until_s = time.monotonic() + limit_s
    while not is_there():
        assert time.monotonic() < until_s, f"{what}: not within {limit_s:.0f} s"
        time.sleep(0.05)  # the interval between two looks, not a guess of how long it takes


def run_as_process(*words: object, limit_s: float = LIMIT_S) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end."""
    command = [*COMMAND, *(str(word) for word in words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=limit_s, env=ENVIRONMENT, check=False)


def run_in_process(*words: object) -> subprocess.CompletedProcess[str]:
    """The same in this process, which has the imports already."""
    typed = [str(word) for word in words]
    result = CliRunner().invoke(app, typed, catch_exceptions=False)
    return subprocess.CompletedProcess(typed, result.exit_code, result.stdout, result.stderr)


def run_json(*words: object) -> dict[str, Any]:
    """The JSON document of a command that must succeed, run in this process."""
    result = run_in_process(*words, "--json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


class RunningCommand:
    """A command that runs until it ends by itself or gets a signal."""

    def __init__(
        self,
        *words: object,
        command: Sequence[str] = COMMAND,
        terminal_fd: int | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """With `terminal_fd` it runs in the foreground of that terminal, else with its output in files."""
        self._out = make_shared_fd()
        self._err = make_shared_fd()
        in_terminal = terminal_fd is not None
        self.process = subprocess.Popen(
            [*command, *(str(word) for word in words)],
            stdin=terminal_fd if in_terminal else subprocess.DEVNULL,
            stdout=terminal_fd if in_terminal else self._out,
            stderr=terminal_fd if in_terminal else self._err,
            env={**ENVIRONMENT, **(environment or {})},
            start_new_session=in_terminal,
            preexec_fn=_take_terminal if in_terminal else tie_to_parent(),
        )

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    @property
    def stdout(self) -> str:
        return os.pread(self._out, MAX_OUTPUT_BYTES, 0).decode()

    @property
    def stderr(self) -> str:
        return os.pread(self._err, MAX_OUTPUT_BYTES, 0).decode()

    def end(self, number: signal.Signals | None = None, limit_s: float = LIMIT_S) -> int:
        """Sends a signal, if given, and waits; returns the exit code."""
        if number is not None:
            self.process.send_signal(number)
        return self.process.wait(limit_s)

    def kill(self) -> None:
        """Ends the process with SIGKILL, if it runs, and waits."""
        if self.is_running:
            self.process.kill()
            self.process.wait()

    def child(self, name: str) -> int:
        """The process id of the node ("swarm.node"), the trainer ("peers.training.trainer") or the daemon ("p2pd")."""
        found = [pid for pid in descendants(self.pid) if name in command_line(pid)]
        assert len(found) == 1, (name, found)
        return found[0]


class Peer(RunningCommand):
    """`tapestry peer`, `join` or `bootstrap`, with a state folder."""

    def __init__(
        self,
        state: Path,
        *words: object,
        command: Sequence[str] = COMMAND,
        terminal_fd: int | None = None,
        subcommand: str | None = "peer",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """With `by=None` the command is complete, and `state` is the folder that it takes by default."""
        self.state = state
        self._events = state / "events.jsonl"
        self._from_bytes = self._events.stat().st_size if self._events.exists() else 0
        self._seen: list[events.AnyEvent] = []
        first = (subcommand, "--state", state) if subcommand else ()
        super().__init__(*first, *words, command=command, terminal_fd=terminal_fd, environment=environment)

    def events_of(self, kind: type[events.Event]) -> list:
        """Events of a kind since this process was started, in order."""
        if not self._events.exists():
            return []
        with self._events.open("rb") as file:
            file.seek(self._from_bytes)
            lines = file.read().split(b"\n")[:-1]
        self._from_bytes += sum(len(line) + 1 for line in lines)
        self._seen += (events.decode_line(line).event for line in lines if line.endswith(b"}}"))  # else torn
        return [event for event in self._seen if isinstance(event, kind)]

    @property
    def round(self) -> int:
        """The last round that the peer has."""
        known = [
            *self.events_of(events.StateReady),
            *self.events_of(events.RoundCommitted),
            *self.events_of(events.RoundEmpty),
        ]
        caught_up = (event.to_round for event in self.events_of(events.CaughtUp))
        return max([0, *(event.round for event in known), *caught_up])

    @property
    def id(self) -> str:
        return self.events_of(events.NodeStarted)[-1].peer

    @property
    def address(self) -> str:
        return self.events_of(events.NodeStarted)[-1].address

    def wait_for(
        self, kind: type[events.Event], matches: Callable[..., bool] = lambda event: True, limit_s: float = LIMIT_S
    ) -> events.AnyEvent:
        """The first event of a kind that matches."""

        def found() -> list:
            assert self.is_running or any(map(matches, self.events_of(kind))), self.stderr
            return [event for event in self.events_of(kind) if matches(event)]

        wait_for(f"{kind.__name__} of {self.state.name}", lambda: bool(found()), limit_s)
        return found()[0]

    def wait_for_round(self, number: int) -> None:
        self.wait_for(events.RoundCommitted, lambda event: event.round >= number)

    def ledger(self) -> list[dict]:
        return [json.loads(line) for line in (self.state / "ledger.jsonl").read_text().splitlines()]


def wait_for_bootstrap(node: RunningCommand) -> dict[str, Any]:
    """The document of `tapestry bootstrap --json`, once it is printed."""
    wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
    assert node.is_running, node.stderr
    return json.loads(node.stdout)


def digests_by_round(*peers: Peer) -> dict[int, set[str]]:
    """Every round's state digests, as the peers report them."""
    found: dict[int, set[str]] = {}
    for peer in peers:
        for event in peer.events_of(events.RoundCommitted):
            found.setdefault(event.round, set()).add(event.state_digest)
    return found


class Terminal:
    """A terminal without a screen; `text` is all that was written to it."""

    def __init__(self) -> None:
        self._controller, self.fd = pty.openpty()
        """A process gets `fd`."""
        self._shown = bytearray()
        self._reading = threading.Thread(target=self._read, daemon=True)
        self._reading.start()

    @property
    def text(self) -> str:
        return self._shown.decode(errors="replace")

    def type(self, keys: str) -> None:
        os.write(self._controller, keys.encode())

    def close(self) -> None:
        """Reads the rest, once the terminal's process has ended."""
        os.close(self.fd)
        self._reading.join(LIMIT_S)
        os.close(self._controller)

    def _read(self) -> None:
        while True:
            try:
                self._shown += os.read(self._controller, 65_536)
            except OSError:  # the other side is closed
                return


def descendants(pid: int) -> list[int]:
    """Every process below `pid`, threads' children included."""
    below: list[int] = []
    for task in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(*_HAS_ENDED):
            for child in (task / "children").read_text().split():
                below += [int(child), *descendants(int(child))]
    return below


def command_line(pid: int) -> str:
    """Return the command line of a process, or an empty string if it has ended."""
    with suppress(*_HAS_ENDED):
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    return ""


def is_alive(pid: int) -> bool:
    """Whether a process exists and is no zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in ("Z", "X")
    except _HAS_ENDED:
        return False


def _take_terminal() -> None:
    import fcntl
    import termios

    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
