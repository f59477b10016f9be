"""Starts a node process from the program that owns it, and reads its events. Imports neither torch nor hivemind.

`python -m swarm.node` starts in its sandbox, and then follows orders from its standard input.
"""

import os
import queue
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path

import msgspec

from swarm import events
from swarm.clock import process_s
from swarm.errors import NetworkError, PolicyError, TapestryError
from swarm.node.lifecycle import driver_errors, sandbox
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox import kernel, landlock, levels
from swarm.sandbox.spec import CAUSE
from swarm.sovereignty.reasons import Reason
from swarm.text.escaping import one_line

STOP_LIMIT_S = 8.0
_TICK_S = 0.2
_MFD_CLOEXEC = 1
_KEPT_ERRORS_BYTES = 2**20
AGAIN_AFTER_S = 1.0
"""A second Ctrl+C after so long ends everything at once. An earlier one is the same signal by another way."""
CUT_OFF = events.Note(
    text="the hand-over was cut off, so this peer may still be a voter. Committed rounds are safe. If rounds pause, "
    "start this peer again",
    is_warning=True,
)


class Look(msgspec.Struct, frozen=True, tag=True):
    """An order to look at the run, or to wait for a passport after a look (`preflight.py`)."""

    waits: bool


class Become(msgspec.Struct, frozen=True, tag=True):
    """The last order: to run as this node."""

    node: NodeConfig


class Child:
    """A process that can become a node. `control`, `shared_fd` and `file_fd` belong to that node's trainer."""

    def __init__(self, settings: NodeConfig, data: Sequence[Path], shared_fd: int) -> None:
        """The process can open the files that `settings` name, and must not be able to open the folders `data`."""
        temporary = sandbox.temporary_folder()
        self.file_fd = -1
        with suppress(OSError):  # the node itself says what is wrong with the folder
            Path(settings.state).mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=settings.state) as file:
                self.file_fd = os.dup(file.fileno())
        self.sandbox = sandbox.build(settings, temporary, data)
        self.control, node_end = socket.socketpair()
        self.shared_fd = shared_fd
        self._is_node = False
        inherited = {"control_fd": node_end.fileno(), "shared_fd": shared_fd, "lock_fd": settings.lock_fd}
        inherited["file_fd"] = self.file_fd
        self._filled_in = {**inherited, "parent_pid": os.getpid(), "sandbox": self.sandbox.sentence}
        config = msgspec.json.encode(msgspec.structs.replace(settings, **self._filled_in)).decode()
        ruleset = self.sandbox.ruleset
        started: Future[subprocess.Popen[bytes]] = Future()

        def start() -> None:
            try:
                process = subprocess.Popen(
                    # -P: scripts in the current folder must not replace the node's modules
                    [sys.executable, "-P", "-m", "swarm.node", config],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    env={**os.environ, "TMPDIR": str(temporary), "OMP_NUM_THREADS": "1"},
                    pass_fds=[descriptor for descriptor in inherited.values() if descriptor >= 0],
                    preexec_fn=None if ruleset is None else partial(landlock.restrict_self, ruleset),
                )
            except (OSError, subprocess.SubprocessError) as error:
                started.set_exception(error)
            else:
                started.set_result(process)
                process.wait()  # the kernel kills a node whose starting thread has ended

        threading.Thread(target=start, daemon=True).start()
        try:
            self.process = started.result()
        finally:
            node_end.close()
            if ruleset is not None:
                os.close(ruleset)

    def become(self, settings: NodeConfig) -> subprocess.Popen[bytes]:
        """Turns the process into a node, which the caller must end."""
        assert self.process.stdin is not None
        self._is_node = True
        with suppress(BrokenPipeError), self.process.stdin:
            self._order(Become(msgspec.structs.replace(settings, **self._filled_in)))
        return self.process

    def _order(self, order: Look | Become) -> None:
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):  # the process has ended, and its output says why
            self.process.stdin.write(msgspec.json.encode(order) + b"\n")
            self.process.stdin.flush()

    def close(self) -> None:
        """Ends the process, unless it has become a node."""
        if not self._is_node:
            with suppress(BrokenPipeError), self.process:
                self.process.kill()
            self.control.close()
            self.close_vectors()

    def close_vectors(self) -> None:
        """Closes this process's descriptors of the shared vectors: they keep gigabytes of memory or disk."""
        descriptors, self.shared_fd, self.file_fd = (self.shared_fd, self.file_fd), -1, -1
        for descriptor in descriptors:
            if descriptor >= 0:
                os.close(descriptor)


class NodeProcess(AbstractContextManager["NodeProcess"]):
    """A running node. `control`, `shared_fd` and `file_fd` belong to its trainer; `next_event` returns its events."""

    def __init__(
        self, settings: NodeConfig, data: Sequence[Path] = (), required: str = levels.NONE, scout: Child | None = None
    ) -> None:
        """Starts the node, and fills in the descriptors and the parent in `settings`.

        Args:
            data: folders that the node must not be able to open.
            required: the isolation that a policy demands of the trainer; "confined" demands this of the node as well.
            scout: a running process that becomes the node.

        Raises:
            PolicyError: the node could open the data, and the policy demands that it cannot.
        """
        child = scout or Child(settings, data, make_shared_fd())
        if required == levels.CONFINED and not child.sandbox.hide_data:
            if scout is None:
                child.close()
            cause = levels.refusal(levels.NAMESPACES, child.sandbox.sentence, required)
            raise PolicyError(cause, Reason.ISOLATION_TOO_LOW)
        self.control, self.shared_fd, self.file_fd = child.control, child.shared_fd, child.file_fd
        self._child = child
        self._process = child.become(settings)
        self._events: queue.Queue[events.Stamped | None] = queue.Queue()
        self._errors = bytearray()
        self.is_handing_over = False
        self.hand_over_s = 0.0
        """Seconds that limits on a stop must allow for the hand-over of the node's vote."""
        self._saves_until_s = 0.0
        self.on_event: events.Sink = lambda event: None
        """Sees each event as it comes, in another thread."""
        self._readers = [threading.Thread(target=read, daemon=True) for read in (self._read_events, self._read_errors)]
        for reader in self._readers:
            reader.start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        """The next event, or None after `timeout_s` without one or when the node has ended (`ended` tells which)."""
        try:
            return self._events.get(timeout=timeout_s)
        except queue.Empty:
            return None

    @property
    def ended(self) -> bool:
        """Whether the process is gone and all its events have been taken."""
        return self._process.poll() is not None and not self._readers[0].is_alive() and self._events.empty()

    @property
    def is_saving(self) -> bool:
        """Whether the node may still be writing its last checkpoint. Limits on a stop wait for that."""
        return process_s() < self._saves_until_s

    @property
    def exit_code(self) -> int | None:
        """As `subprocess` gives it: negative for a signal, None while it runs."""
        return self._process.poll()

    def outcome(self) -> tuple[int, str]:
        """Waits for the node's end. Returns the exit code and the cause that the node printed."""
        code = self._process.wait()
        for reader in self._readers:
            reader.join()
        return code, read_cause(bytes(self._errors), code) or f"the node process {describe_exit(code)}"

    def ask_to_stop(self) -> None:
        """Asks the node to leave the swarm cleanly."""
        self._process.terminate()

    def kill(self) -> None:
        """Ends the node at once; its saved state stays."""
        self._process.kill()

    def close(self) -> None:
        """Lets the node leave cleanly, and kills it if that takes `STOP_LIMIT_S` longer than its hand-over."""
        self.control.close()  # the node must not wait for a step of a trainer in this process
        self.ask_to_stop()
        asked_s = process_s()
        while self._process.poll() is None:
            if process_s() - asked_s > STOP_LIMIT_S + self.hand_over_s and not self.is_saving:
                self._process.kill()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_TICK_S)
        self._child.close_vectors()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read_events(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                try:
                    stamped = events.decode_line(line)
                except msgspec.DecodeError:
                    continue  # a library printed to stdout
                if isinstance(stamped.event, events.HandOverBegan):
                    self.is_handing_over, self.hand_over_s = True, stamped.event.limit_s
                elif isinstance(stamped.event, events.HandOverEnded):
                    self.is_handing_over, self.hand_over_s = False, stamped.event.seconds
                elif isinstance(stamped.event, events.LastSaveBegan):
                    self._saves_until_s = process_s() + stamped.event.limit_s
                self.on_event(stamped.event)
                self._events.put(stamped)

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as lines:
            for line in lines:
                self._errors += line
                del self._errors[:-_KEPT_ERRORS_BYTES]


def write_cause(error: TapestryError) -> None:
    """Prints why this process fails, marked so that its parent can tell the cause from what libraries print."""
    print(CAUSE + one_line(str(error)), file=sys.stderr, flush=True)


def read_cause(stderr: bytes, code: int) -> str:
    """Return why a process failed, for its user: `read_error`, and the remedy if a GPU's driver is to blame."""
    return driver_errors.with_remedy(read_error(stderr, code))


def read_error(stderr: bytes, code: int) -> str:
    """Return the cause that a process printed with `write_cause`, or else its last line if it failed by itself."""
    lines = stderr.decode(errors="replace").strip().splitlines()
    causes = [line.removeprefix(CAUSE) for line in lines if line.startswith(CAUSE)]
    if causes:
        return causes[-1]
    # Torch follows a driver's error with lines of debugging hints, and aborts if the error occurs in a destructor.
    driver_lines = [line for line in lines if driver_errors.is_driver_error(line) and "Warning: " not in line]
    if driver_lines and code != 0:
        return driver_lines[-1].strip()
    return lines[-1] if lines and code > 0 else ""


def describe_exit(code: int) -> str:
    """A return code of `subprocess` in words, such as "was killed (SIGKILL)"."""
    return f"was killed ({signal.Signals(-code).name})" if code < 0 else f"ended with code {code}"


def wait_for_charter(node: NodeProcess, timeout_s: float) -> tuple[events.CharterReady, list[events.Stamped]]:
    """Waits until the node has verified the run's charter; also returns the events that came before it.

    Raises:
        NetworkError: the node ended first, with its cause as the message, or did not come up in time.
    """
    before: list[events.Stamped] = []
    heard_s = process_s()
    while process_s() - heard_s < timeout_s:
        if stamped := node.next_event(0.1):
            if isinstance(stamped.event, events.CharterReady):
                return stamped.event, before
            before.append(stamped)
            heard_s = process_s()
        elif node.ended:
            raise NetworkError(node.outcome()[1])
    raise NetworkError(f"the node did not come up within {timeout_s:.0f} s")


def make_shared_fd() -> int:
    """A file descriptor of anonymous memory, so that nothing is left behind when a process is killed."""
    if sys.platform == "linux":
        # Pythons that are built for an old C library, such as conda-forge's, have no `os.memfd_create`.
        return kernel.check_result(kernel.LIBC.memfd_create(b"tapestry", _MFD_CLOEXEC), "memfd_create")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
