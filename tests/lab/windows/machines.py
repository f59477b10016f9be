"""A node of the lab's run, on Linux or under Wine, whose events are followed across restarts and log rotations."""

import os
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE, STDOUT

import psutil

from swarm import events
from swarm.clock import unix_s
from swarm.events.tail import LOG_NAME, Tail, older
from swarm.node.reporting.event_log import MAX_BYTES
from tests.lab.windows.wine import LIMIT_S
from tests.processes.commands import ENVIRONMENT, wait_for

_POLL_INTERVAL_S = 0.3
_COMMAND_END_LIMIT_S = 180.0
"""A supervisor whose node has died first lets its trainer save."""
_CHILDREN_END_LIMIT_S = 20.0
_TRAINER_NICENESS = 8


def lower_priority(trainer: psutil.Process) -> None:
    trainer.nice(max(trainer.nice(), _TRAINER_NICENESS))
    # Many kernels share the processors between sessions first, and a trainer has a session of its own.
    if os.getsid(trainer.pid) != os.getsid(0):
        with suppress(OSError):
            Path(f"/proc/{trainer.pid}/autogroup").write_text(str(_TRAINER_NICENESS), encoding="ascii")


class Machine:
    """One `tapestry join` or `bootstrap`. Its output goes into NAME.log beside its state folder."""

    def __init__(self, name: str, state: Path, command: Sequence[object]) -> None:
        self.name = name
        self.state = state
        self.output = state.with_name(f"{name}.log")
        self._command = [str(word) for word in command]
        self._tail = Tail(state / LOG_NAME)
        self._events: list[events.AnyEvent] = []

    def start(self) -> None:
        environment = ENVIRONMENT | {"LAB_LABEL": self.name}
        # Under Wine, Python fails if a standard stream is a file that Linux has opened.
        self.process = subprocess.Popen(self._command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, env=environment)
        with self.process.stdin, self.process.stdout, self.output.open("ab") as output:
            subprocess.Popen(["cat"], stdin=self.process.stdout, stdout=output)

    def fill_log(self, room_bytes: int) -> None:
        """Write a log that is nearly as long as the real limit, which would otherwise take thousands of rounds."""
        line = events.encode_line(unix_s(), events.Note(text="an earlier note " * 250))
        self.state.mkdir(mode=0o700)
        (self.state / LOG_NAME).write_bytes(line * ((MAX_BYTES - room_bytes) // len(line)))

    @property
    def has_rotated_log(self) -> bool:
        return older(self.state / LOG_NAME).exists()

    def events_of[E: events.Event](self, kind: type[E]) -> list[E]:
        """Return the events of one kind since the first start."""
        while True:
            # A killed peer may have left a line unfinished.
            self._events += (events.decode_line(line).event for line in self._tail.lines() if line.endswith(b"}}"))
            if not self._tail.has_more:
                return [event for event in self._events if isinstance(event, kind)]

    def digests(self) -> dict[int, str]:
        """Return the state's digest for each round that this node has committed, without those it has caught up on."""
        return {event.round: event.state_digest for event in self.events_of(events.RoundCommitted)}

    def counted_rounds(self) -> list[int]:
        """Return the rounds that contain tokens of this peer."""
        own_ids = {event.peer for event in self.events_of(events.NodeStarted)}
        return [event.round for event in self.events_of(events.RoundCommitted) if own_ids & set(event.trained)]

    def assert_running(self) -> None:
        assert self.process.poll() is None, f"{self.name} ended with {self.process.returncode}: see {self.output}"

    def wait_for(self, what: str, is_there: Callable[[], bool]) -> None:
        """Wait for a condition, and fail at once if the command ends."""

        def check() -> bool:
            self.assert_running()
            return is_there()

        wait_for(f"{self.name}: {what}", check, LIMIT_S, _POLL_INTERVAL_S)

    def wait_until_counted(self) -> int:
        """Wait for a further round that contains tokens of this peer, and return its number."""
        before = len(self.counted_rounds())
        self.wait_for("a counted update", lambda: len(self.counted_rounds()) > before)
        # Trainers never idle, and would leave little of a small machine to the nodes and to a peer that starts.
        for trainer in self.processes("peers.training.trainer"):
            lower_priority(trainer)
        return self.counted_rounds()[-1]

    def processes(self, word: str = "") -> list[psutil.Process]:
        """Return this node's processes that have `word` in their command line, oldest first."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                # Under Wine, a process is no child of its Windows parent. In Linux's sandbox, it has no label.
                lineage = [process, *process.parents()]
                is_ours = any(each.environ().get("LAB_LABEL") == self.name for each in lineage)
                # The first program that needs a desktop starts Wine's, which all others then share.
                if is_ours and process.name() != "explorer.exe" and word in " ".join(process.cmdline()):
                    found.append(process)
        return sorted(found, key=psutil.Process.create_time)

    def remaining_processes(self) -> list[str]:
        """Wait for the node's processes to end, and return the command lines of those that do not."""
        with suppress(subprocess.TimeoutExpired, AssertionError):
            self.process.wait(_COMMAND_END_LIMIT_S)
            wait_for("the end", lambda: not self.processes(), _CHILDREN_END_LIMIT_S, _POLL_INTERVAL_S)
        return [" ".join(process.cmdline()) for process in self.processes()]
