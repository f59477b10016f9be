"""The parent's side of a node process: starting it in its sandbox, reading its events, and explaining why it ended.

The process runs `python -m swarm.node`, and follows orders from its standard input. It may first be told to inspect the
run (`Inspect`, the *preflight*), and is finally told to run as a node (`Become`). `Child` is the process before that
order, and `NodeProcess` after it. This module imports neither torch nor hivemind.

A node that votes on rounds does not stop at once. It first *hands over* its vote, by staying until a commit record has
replaced it as a voter.
"""

import os
import queue
import socket
import subprocess
import sys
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
from swarm.platform.files import nameless_file
from swarm.platform.memory import make_shared_fd
from swarm.platform.processes import KILLED_CODE, signal_name, start_child
from swarm.platform.program import Program
from swarm.sandbox import landlock, levels
from swarm.sandbox.spec import CAUSE
from swarm.sovereignty.reasons import Reason
from swarm.text.escaping import one_line

STOP_LIMIT_S = 8.0
_TICK_S = 0.2
_KEPT_ERRORS_BYTES = 2**20
SECOND_INTERRUPT_AFTER_S = 1.0
"""A second Ctrl+C after this time ends everything at once. An earlier one is taken for a duplicate of the first."""
CUT_OFF = events.Note(
    text="the hand-over was cut off, so this peer may still be a voter. Committed rounds are safe. If rounds pause, "
    "start this peer again",
    is_warning=True,
)
_OVERDUE = (
    "it did not stop in time and was killed, so it may lack its last checkpoint and still be a voter. Committed rounds "
    "are safe. If rounds pause, start this peer again"
)
_KILLED = "it was killed from outside, perhaps because memory ran out. Start again to resume"


class Inspect(msgspec.Struct, frozen=True, tag=True):
    """The order to inspect the run (`preflight.py`)."""


class WaitForPassport(msgspec.Struct, frozen=True, tag=True):
    """The order to wait, after an inspection, until a member has signed a passport for this peer."""

    proof: bytes = b""
    """Shows that this peer holds the secret of the run's invite, for which the server signs a passport at once."""


class Become(msgspec.Struct, frozen=True, tag=True):
    """The final order, to run as a node with this config."""

    node: NodeConfig


Order = Inspect | WaitForPassport | Become


class Child:
    """A sandboxed child process that can become a node.

    Its trainer needs three things from here: the socket `control`, and the descriptors of the vectors that it shares
    with the node in memory (`shared_fd`) and in a file (`file_fd`).
    """

    def __init__(self, settings: NodeConfig, data: Sequence[Path], shared_fd: int) -> None:
        """Start the process with access to the files that `settings` names, but not to the folders `data`."""
        temporary = sandbox.temporary_folder()
        self.file_fd = -1
        with suppress(OSError):  # The node itself will report what is wrong with the folder.
            Path(settings.state).mkdir(parents=True, exist_ok=True)
            self.file_fd = nameless_file(Path(settings.state))
        self.sandbox = sandbox.build(settings, temporary, data)
        self.control, node_end = socket.socketpair()
        self.shared_fd = shared_fd
        self._is_node = False

        descriptors = {
            "control_fd": node_end.fileno(),
            "shared_fd": shared_fd,
            "lock_fd": settings.lock_fd,
            "file_fd": self.file_fd,
        }
        self._parent_fields = {**descriptors, "parent_pid": os.getpid(), "sandbox": self.sandbox.sentence}
        config = msgspec.structs.replace(settings, **self._parent_fields)
        try:
            self.process = _start_process(config, temporary, self.sandbox.ruleset)
        finally:
            node_end.close()
            if self.sandbox.ruleset is not None:
                os.close(self.sandbox.ruleset)

    def become(self, settings: NodeConfig) -> subprocess.Popen[bytes]:
        """Turn the process into a node and return it. The caller is then responsible for ending it."""
        assert self.process.stdin is not None
        self._is_node = True
        with suppress(BrokenPipeError), self.process.stdin:
            self._send_order(Become(msgspec.structs.replace(settings, **self._parent_fields)))
        return self.process

    def _send_order(self, order: Order) -> None:
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):  # The process has ended, and its output explains why.
            self.process.stdin.write(msgspec.json.encode(order) + b"\n")
            self.process.stdin.flush()

    def close(self) -> None:
        """Kill the process, unless it has become a node."""
        if self._is_node:
            return
        with suppress(BrokenPipeError), self.process:
            self.process.kill()
        self.control.close()
        self.close_vectors()

    def close_vectors(self) -> None:
        """Close the parent's descriptors of the shared vectors, which would keep gigabytes of memory or disk in use."""
        descriptors = (self.shared_fd, self.file_fd)
        self.shared_fd = -1
        self.file_fd = -1
        for descriptor in descriptors:
            if descriptor >= 0:
                os.close(descriptor)


def _start_process(config: NodeConfig, temporary: Path, ruleset: int | None) -> subprocess.Popen[bytes]:
    """Start `python -m swarm.node` under a Landlock ruleset, from a thread that lives as long as the process.

    The node asks the kernel to kill it when its parent dies, and for that purpose the parent is the thread that started
    it. The caller's own thread might end too early.
    """
    # With -P, scripts in the current folder cannot shadow the node's modules.
    argv = [sys.executable, "-P", "-m", "swarm.node", msgspec.json.encode(config).decode()]
    program = Program(
        argv,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "TMPDIR": str(temporary), "OMP_NUM_THREADS": "1"},
        files=[fd for fd in (config.shared_fd, config.lock_fd, config.file_fd) if fd >= 0],
        sockets=[config.control_fd],
    )
    confine = None if ruleset is None else partial(landlock.restrict_self, ruleset)
    started: Future[subprocess.Popen[bytes]] = Future()

    def start_and_wait() -> None:
        try:
            process = start_child(program, confine)
        except (OSError, subprocess.SubprocessError) as error:
            started.set_exception(error)
        else:
            started.set_result(process)
            process.wait()

    threading.Thread(target=start_and_wait, daemon=True).start()
    return started.result()


class NodeProcess(AbstractContextManager["NodeProcess"]):
    """The parent's handle on a running node. `control`, `shared_fd` and `file_fd` are for the node's trainer."""

    def __init__(
        self,
        settings: NodeConfig,
        data: Sequence[Path] = (),
        required: str = levels.NONE,
        preflight: Child | None = None,
    ) -> None:
        """Start the node. The file descriptors and the parent's process id in `settings` are filled in here.

        Args:
            data: The folders that the node must not be able to open.
            required: The isolation that the policy demands of the trainer. "confined" also applies to the node.
            preflight: A process that has already inspected the run, and should become the node instead of a new one.

        Raises:
            PolicyError: The node could open the data, and the policy demands that it cannot.
        """
        child = Child(settings, data, make_shared_fd()) if preflight is None else preflight
        if required == levels.CONFINED and not child.sandbox.hide_data:
            if preflight is None:
                child.close()
            cause = levels.refusal(levels.NAMESPACES, child.sandbox.sentence, required)
            raise PolicyError(cause, Reason.ISOLATION_TOO_LOW)

        self.control = child.control
        self.shared_fd = child.shared_fd
        self.file_fd = child.file_fd
        self._child = child
        self._process = child.become(settings)

        self.is_handing_over = False
        self.hand_over_s = 0.0
        """The time that any limit on stopping must allow for the hand-over of the node's vote."""
        self._saves_until_s = 0.0
        self._was_overdue = False
        self.on_event: events.Sink = lambda event: None
        """Called with each event as it arrives, from another thread."""

        self._events: queue.Queue[events.Stamped | None] = queue.Queue()
        self._stderr_tail = bytearray()
        self._event_reader = threading.Thread(target=self._read_events, daemon=True)
        self._error_reader = threading.Thread(target=self._read_errors, daemon=True)
        self._event_reader.start()
        self._error_reader.start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        """Return the next event, or None if none arrives in time. `ended` tells whether any more can come."""
        try:
            return self._events.get(timeout=timeout_s)
        except queue.Empty:
            return None

    @property
    def ended(self) -> bool:
        """Whether the process has exited and all its events have been consumed."""
        return self._process.poll() is not None and not self._event_reader.is_alive() and self._events.empty()

    @property
    def is_saving(self) -> bool:
        """Whether the node may still be writing its last checkpoint, in which case it must not be killed yet."""
        return process_s() < self._saves_until_s

    @property
    def exit_code(self) -> int | None:
        """The return code as `subprocess` reports it: negative after a signal, and None while the node runs."""
        return self._process.poll()

    def outcome(self) -> tuple[int, str]:
        """Wait for the node to end, and return its exit code and the cause that it printed."""
        code = self._process.wait()
        self._event_reader.join()
        self._error_reader.join()
        cause = read_cause(bytes(self._stderr_tail), code)
        return code, cause or f"the node process {describe_exit(code)}"

    def explain_end(self) -> str:
        """Return why the node has ended, for a trainer in this process. A node may close its socket a little sooner."""
        try:
            self._process.wait(STOP_LIMIT_S)
        except subprocess.TimeoutExpired:
            return "the node process has closed its connection, and is still stopping"

        code, _ = self.outcome()
        if code == KILLED_CODE:
            cause = _OVERDUE if self._was_overdue else _KILLED
        elif code == 0:
            cause = "it was stopped. Join again to resume"
        else:
            cause = read_cause(bytes(self._stderr_tail), code) or f"it {describe_exit(code)}"
        return f"the node process has ended: {cause}"

    def ask_to_stop(self) -> None:
        """Ask the node to leave the swarm cleanly."""
        self._process.terminate()

    def kill(self) -> None:
        """End the node immediately. What it has saved remains valid."""
        self._process.kill()

    def close(self) -> None:
        """Let the node leave cleanly, and kill it if that takes `STOP_LIMIT_S` longer than its hand-over."""
        disconnect(self.control)  # The node must not wait for a step of a trainer that runs in this process.
        self.ask_to_stop()

        asked_s = process_s()
        while self._process.poll() is None:
            is_overdue = process_s() - asked_s > STOP_LIMIT_S + self.hand_over_s
            if is_overdue and not self.is_saving:
                self._was_overdue = True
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
                    continue  # A library has printed to stdout.
                self._update_stop_limits(stamped.event)
                self.on_event(stamped.event)
                self._events.put(stamped)

    def _update_stop_limits(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.HandOverBegan):
            self.is_handing_over = True
            self.hand_over_s = event.limit_s
        elif isinstance(event, events.HandOverEnded):
            self.is_handing_over = False
            self.hand_over_s = event.seconds
        elif isinstance(event, events.LastSaveBegan):
            self._saves_until_s = process_s() + event.limit_s

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as lines:
            for line in lines:
                self._stderr_tail += line
                del self._stderr_tail[:-_KEPT_ERRORS_BYTES]


def disconnect(control: socket.socket) -> None:
    """Close a trainer's socket so that its node notices, although forked workers may hold copies of it."""
    with suppress(OSError):  # It is closed already, or the node has ended.
        control.shutdown(socket.SHUT_RDWR)
    control.close()


def write_cause(error: TapestryError) -> None:
    """Print why this process fails, with a prefix by which its parent can tell the cause from what libraries print."""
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
    """Describe a return code of `subprocess` in words, such as "was killed (SIGKILL)"."""
    if code < 0:
        return f"was killed ({signal_name(code)})"
    return f"ended with code {code}"


def wait_for_charter(node: NodeProcess, timeout_s: float) -> tuple[events.CharterReady, list[events.Stamped]]:
    """Wait until the node has verified the run's charter, and return that event and all earlier ones.

    Raises:
        NetworkError: The node has ended, with its cause as the message, or has been silent for `timeout_s`.
    """
    earlier: list[events.Stamped] = []
    last_event_s = process_s()
    while process_s() - last_event_s < timeout_s:
        stamped = node.next_event(0.1)
        if stamped is None:
            if node.ended:
                _, cause = node.outcome()
                raise NetworkError(cause)
            continue

        if isinstance(stamped.event, events.CharterReady):
            return stamped.event, earlier
        earlier.append(stamped)
        last_event_s = process_s()
    raise NetworkError(f"the node did not come up within {timeout_s:.0f} s")
