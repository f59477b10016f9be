"""Runs `tapestry` commands as processes, and observes their output, events, ledgers and entries in /proc."""

import json
import os
import pty
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from peers.cli.app import app
from swarm import events
from swarm.platform.memory import make_shared_fd
from swarm.platform.posix.processes import tie_to_parent
from tests.no_buses import NO_BUSES

LIMIT_S = 240.0
"""The longest wait for anything. Only a machine in trouble comes near it."""
MAX_OUTPUT_BYTES = 1_000_000
_INHERITED = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
ENVIRONMENT = {**_INHERITED, "OMP_NUM_THREADS": "1", "TAPESTRY_DEDICATED": "1", "COLUMNS": "200", "TERM": "xterm"}
ENVIRONMENT |= NO_BUSES  # tests/conftest.py sets these too, but labs run without it
COMMAND = (sys.executable, "-m", "peers")
"""The command `tapestry`."""
TORCHRUN_TWO_RANKS = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
PEER_SUBPROCESSES = ("swarm.node", "peers.training.trainer", "p2pd")
"""A peer's node, trainer and libp2p daemon, each by a word in its command line."""
STAND_IN_TRAINER = ("--trainer", shlex.join(["python", str(Path(__file__).with_name("stand_in.py"))]))
"""Options that replace a peer's trainer with a script that starts at once and sends random updates."""
_HAS_ENDED = (FileNotFoundError, ProcessLookupError)
"""Errors of reading about an ended process in /proc. The latter comes if it ends between opening and reading."""
_POLL_INTERVAL_S = 0.05


def wait_for(
    what: str, is_there: Callable[[], bool], limit_s: float = LIMIT_S, interval_s: float = _POLL_INTERVAL_S
) -> None:
    """Wait until `is_there` returns true. After `limit_s`, fail the test with a message that names `what`."""
    deadline_s = time.monotonic() + limit_s
    while not is_there():
        assert time.monotonic() < deadline_s, f"{what}: not within {limit_s:.0f} s"
        time.sleep(interval_s)


def run_as_process(*arguments: object, limit_s: float = LIMIT_S) -> subprocess.CompletedProcess[str]:
    """Run `tapestry` with these arguments in a process of its own, and wait for its end."""
    command = [*COMMAND, *(str(argument) for argument in arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=limit_s, env=ENVIRONMENT, check=False)


def run_in_process(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run `tapestry` with these arguments in this process, which is faster because the imports are done."""
    argv = [str(argument) for argument in arguments]
    result = CliRunner().invoke(app, argv, catch_exceptions=False)
    return subprocess.CompletedProcess(argv, result.exit_code, result.stdout, result.stderr)


def run_json(*arguments: object) -> dict[str, Any]:
    """Run `tapestry ... --json` in this process, check that it succeeds, and return the document that it prints."""
    result = run_in_process(*arguments, "--json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def arguments_of(printed_command: str, **placeholders: object) -> list[str]:
    """Return the arguments of a line `tapestry ...` that a command has printed, with values for words such as KEY."""
    arguments = shlex.split(printed_command)[1:]
    return [str(placeholders.get(argument, argument)) for argument in arguments]


def unwrap(text: str) -> str:
    """Return printed text as one line, so that a search does not depend on where the terminal has wrapped it."""
    return " ".join(text.split())


class RunningCommand:
    """A command that runs until it ends by itself or gets a signal."""

    def __init__(
        self,
        *arguments: object,
        command: Sequence[str] = COMMAND,
        terminal_fd: int | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Start the command in the foreground of the terminal `terminal_fd`, or else with its output in files."""
        self._out = make_shared_fd()
        self._err = make_shared_fd()
        in_terminal = terminal_fd is not None
        self.process = subprocess.Popen(
            [*command, *(str(argument) for argument in arguments)],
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

    @property
    def output(self) -> str:
        """Everything that the command has printed so far, on both streams."""
        return self.stdout + self.stderr

    def end(self, number: signal.Signals | None = None, limit_s: float = LIMIT_S) -> int:
        """Send a signal if one is given, wait for the command to end, and return its exit code."""
        if number is not None:
            self.process.send_signal(number)
        return self.process.wait(limit_s)

    def kill(self) -> None:
        """End the process with SIGKILL if it runs, and wait for it."""
        if self.is_running:
            self.process.kill()
            self.process.wait()

    def child(self, name: str) -> int:
        """Return the id of the one process below this one that has `name` in its command line."""
        pids = [pid for pid in descendants(self.pid) if name in command_line(pid)]
        assert len(pids) == 1, (name, pids)
        return pids[0]


class Peer(RunningCommand):
    """A running `tapestry peer`, `join` or `bootstrap`, observed through the event log in its state folder."""

    def __init__(
        self,
        state: Path,
        *arguments: object,
        command: Sequence[str] = COMMAND,
        terminal_fd: int | None = None,
        subcommand: str | None = "peer",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Start `command subcommand --state state arguments`.

        With `subcommand=None`, `command` has its subcommand already, and `state` is the folder that it will use.
        """
        self.state = state
        self._events = state / "events.jsonl"
        self._from_bytes = self._events.stat().st_size if self._events.exists() else 0
        self._seen: list[events.AnyEvent] = []
        prefix = (subcommand, "--state", state) if subcommand else ()
        super().__init__(*prefix, *arguments, command=command, terminal_fd=terminal_fd, environment=environment)

    def events_of(self, kind: type[events.Event]) -> list:
        """Return the events of one kind since this process was started, in order."""
        if not self._events.exists():
            return []
        with self._events.open("rb") as file:
            file.seek(self._from_bytes)
            lines = file.read().split(b"\n")[:-1]
        self._from_bytes += sum(len(line) + 1 for line in lines)
        # A killed peer may have left a line unfinished.
        self._seen += (events.decode_line(line).event for line in lines if line.endswith(b"}}"))
        return [event for event in self._seen if isinstance(event, kind)]

    @property
    def round(self) -> int:
        """The latest round whose state the peer holds."""
        reached = [
            *self.events_of(events.StateReady),
            *self.events_of(events.RoundCommitted),
            *self.events_of(events.RoundEmpty),
        ]
        caught_up = (event.to_round for event in self.events_of(events.CaughtUp))
        return max([0, *(event.round for event in reached), *caught_up])

    @property
    def id(self) -> str:
        return self.events_of(events.NodeStarted)[-1].peer

    @property
    def address(self) -> str:
        return self.events_of(events.NodeStarted)[-1].address

    def wait_for(
        self, kind: type[events.Event], matches: Callable[..., bool] = lambda event: True, limit_s: float = LIMIT_S
    ) -> events.AnyEvent:
        """Wait for an event of this kind that matches, and return the first. Fail if the peer ends without one."""

        def matching_events() -> list:
            assert self.is_running or any(map(matches, self.events_of(kind))), self.stderr
            return [event for event in self.events_of(kind) if matches(event)]

        wait_for(f"{kind.__name__} of {self.state.name}", lambda: bool(matching_events()), limit_s)
        return matching_events()[0]

    def wait_for_round(self, number: int) -> None:
        """Wait until the peer has committed this round or a later one."""
        self.wait_for(events.RoundCommitted, lambda event: event.round >= number)

    def wait_for_own_update(self, *, after_round: int = 0) -> events.AnyEvent:
        """Wait until the peer has committed a round that counts its own update, and return that event."""
        return self.wait_for(
            events.RoundCommitted, lambda event: event.round > after_round and self.id in event.contributors
        )

    def wait_for_updates_of(self, peer_ids: Iterable[str], *, after_round: int = 0) -> events.AnyEvent:
        """Wait until the peer has committed a round that counts updates of all these peers, and return that event."""
        expected = set(peer_ids)
        return self.wait_for(
            events.RoundCommitted, lambda event: event.round > after_round and expected <= set(event.contributors)
        )

    def wait_for_note(self, *phrases: str) -> None:
        """Wait until the peer has logged a note that contains all these phrases."""
        self.wait_for(events.Note, lambda note: all(phrase in note.text for phrase in phrases))

    def ledger(self) -> list[dict]:
        """Return the entries of the peer's ledger, which lists everything that it has sent."""
        return [json.loads(line) for line in (self.state / "ledger.jsonl").read_text().splitlines()]


def wait_for_bootstrap(node: RunningCommand) -> dict[str, Any]:
    """Wait until `tapestry bootstrap --json` is up, and return its document, which has "join" and "invite"."""
    _wait_for_first_line(node)
    return json.loads(node.stdout)


def wait_for_address(node: RunningCommand) -> str:
    """Wait until `tapestry bootstrap` without `--json` is up, and return the address that it prints first."""
    _wait_for_first_line(node)
    return node.stdout.splitlines()[0]


def _wait_for_first_line(node: RunningCommand) -> None:
    wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
    assert node.is_running, node.stderr


def wait_until_ended(pids: Sequence[int]) -> None:
    """Wait until none of these processes is alive."""
    wait_for(f"the end of the processes {pids}", lambda: not any(is_alive(pid) for pid in pids))


def kill_all_processes(peer: RunningCommand) -> None:
    """End every process of a peer with SIGKILL, so that none saves anything or says goodbye."""
    subprocesses = descendants(peer.pid)
    for pid in subprocesses:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    peer.kill()
    wait_until_ended(subprocesses)


@contextmanager
def stand_in_paused(peer: Peer) -> Generator[None]:
    """Suspend a peer's stand-in trainer during a block, so that it makes no rounds while a real trainer starts."""
    pid = peer.child("stand_in.py")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def assert_ends_when_subprocess_dies(peer: Peer, victim: str, *, name_in_error: str) -> None:
    """Kill one of `PEER_SUBPROCESSES`, and check that the peer names it in one line and leaves no process behind."""
    subprocesses = descendants(peer.pid)

    os.kill(peer.child(victim), signal.SIGKILL)

    assert peer.end() == 1
    assert len(peer.stderr.splitlines()) == 1, peer.stderr
    assert peer.stderr.startswith("tapestry: ")
    assert name_in_error in peer.stderr
    wait_until_ended(subprocesses)


def digests_by_round(*peers: Peer) -> dict[int, set[str]]:
    """Return the state digests that the peers have reported for each round. Peers that agree give one a round."""
    digests: dict[int, set[str]] = {}
    for peer in peers:
        for event in peer.events_of(events.RoundCommitted):
            digests.setdefault(event.round, set()).add(event.state_digest)
    return digests


def digests_after_round(round_number: int, *peers: Peer) -> set[str]:
    """Return the reported digests of the state after a round. An empty round keeps the state of the one before."""
    digests = digests_by_round(*peers)
    return digests[max(number for number in digests if number <= round_number)]


def assert_same_states(*peers: Peer) -> None:
    """Check that no two of these peers have committed different states for the same round."""
    for round_number, digests in digests_by_round(*peers).items():
        assert len(digests) == 1, f"round {round_number} has the states {digests}"


class Terminal:
    """A pseudo-terminal for one process. `text` is everything that was written to it."""

    def __init__(self) -> None:
        self._controller, self.fd = pty.openpty()
        """The process gets `fd`."""
        self._shown = bytearray()
        self._reading = threading.Thread(target=self._read, daemon=True)
        self._reading.start()

    @property
    def text(self) -> str:
        return self._shown.decode(errors="replace")

    def type(self, keys: str) -> None:
        os.write(self._controller, keys.encode())

    def close(self) -> None:
        """Read the remaining output and close the terminal. Its process must have ended."""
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
    """Return the ids of all processes below `pid`, including the children of its threads."""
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
    """Return whether a process exists and is no zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except _HAS_ENDED:
        return False
    state = stat.rpartition(")")[2].split()[0]  # the field after the program's name, which is in parentheses
    return state not in ("Z", "X")


def _take_terminal() -> None:
    """Make standard input the controlling terminal of a new process, so that Ctrl+C reaches it."""
    import fcntl
    import termios

    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
