"""Starts a node process from the program that owns it, and reads its events. Imports neither torch nor hivemind."""

import os
import queue
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import msgspec

from swarm import events
from swarm.clock import process_s
from swarm.errors import NetworkError, PolicyError, TapestryError
from swarm.node.lifecycle.child import Child
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox import kernel, levels
from swarm.sandbox.spec import CAUSE
from swarm.sovereignty.reasons import Reason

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


class NodeProcess:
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
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Ends the node at once; its saved state stays."""
        self._process.kill()

    def release_control(self) -> None:
        """Closes this process's copy of the trainer's socket, once a trainer process has its own."""
        self.control.close()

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

    def __enter__(self) -> Self:
        return self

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
    print(CAUSE + " ".join(str(error).split()), file=sys.stderr, flush=True)


def read_cause(stderr: bytes, code: int) -> str:
    """The cause that a process printed with `write_cause`; without one, its last line if it failed by itself."""
    lines = stderr.decode(errors="replace").strip().splitlines()
    causes = [line.removeprefix(CAUSE) for line in lines if line.startswith(CAUSE)]
    return causes[-1] if causes else lines[-1] if lines and code > 0 else ""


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
        return kernel.checked(kernel.LIBC.memfd_create(b"tapestry", _MFD_CLOEXEC), "memfd_create")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
