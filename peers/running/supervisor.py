"""Runs one peer: starts its node and its trainer, passes their events on, and stops both cleanly.

The supervisor has no sandbox: it hashes the data, downloads models and serves metrics, but never talks to other peers.
It ends when the node has ended. If it is killed, the node, the trainer and the libp2p daemon end too.

Three terms recur here. The *preflight* process fetches the run's charter before the user has agreed to join, and then
becomes the node. The *scratch* folder is where the sandboxed trainer writes its files. A node that stops may first
*hand over* its vote to other peers, for which it gets extra time.
"""

import math
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from peers.data.handover import ReadProgress, clear, take_remarks
from peers.data.tokenizer import keep_tokenizer
from peers.models.lora.frozen_search import FrozenSearch
from peers.provenance.subjects import STATEMENT_NAME
from peers.running.stall_watch import StallWatch
from peers.running.trainer_launch import TrainerLaunch
from peers.terminal.figures import format_size
from peers.training.launcher import NODE_GONE
from peers.training.process_watch import ProgressMonitor, StderrTail, kill_sandboxed
from peers.training.state.files import remove_saved_state
from swarm import events
from swarm.charter import files
from swarm.charter.model import Model
from swarm.clock import process_s, unix_s
from swarm.errors import TapestryError, UsageError
from swarm.node.lifecycle.config import TRAINER_STOP_LIMIT_S, NodeConfig
from swarm.node.lifecycle.preflight_process import PreflightProcess
from swarm.node.lifecycle.spawn import CUT_OFF, SECOND_INTERRUPT_AFTER_S, Child, NodeProcess, describe_exit, read_cause
from swarm.node.sinks.keys import KEY_VARIABLES
from swarm.platform.files import remove_tree, rename_path
from swarm.platform.processes import TERMINATED_CODE
from swarm.runtime.output_log import trim
from swarm.sandbox.levels import LEVELS
from swarm.sandbox.places import program_paths
from swarm.sandbox.start import Scratch, start_sandboxed
from swarm.storage.disk import disk_errors
from swarm.storage.local_folder import LOCAL_MODEL, local_folder
from swarm.storage.memory_checkpoint import KeptCheckpoint
from swarm.storage.shared_base import EXPORT, set_aside

NODE_STOP_LIMIT_S = 4.0
"""A node that was asked to stop is killed after this time, unless its trainer is working. Its files stay intact."""
STEP_LIMIT_S = TRAINER_STOP_LIMIT_S + NODE_STOP_LIMIT_S
"""The time after which such a node is killed even if its trainer is working."""
EXPORT_QUIET_S = 60.0
"""After the last round, a trainer that writes the Shared Base is killed if it makes no progress for this long."""
EXPORT_QUIET_ON_STOP_S = 3.0
"""The same limit after Ctrl+C, when a person is waiting. The state folder holds the Shared Base anyway."""
EXPORT_LIMIT_S = 3600.0
"""The limit for the whole export, even if it makes progress."""
_TICK_S = 0.2
_SHARED_MACHINE_NICE = 10
"""The trainer's low priority on a machine that its owner also uses."""
_START_AT_FULL_PRIORITY_S = 15.0
"""The built-in trainer starts like any other program, because at a low priority its imports could take a minute."""
_WRONG_USAGE = 2
"""The exit code of a node that has refused an option."""
OUTPUT = "output.log"
"""The standard output and error of a user's own script, in its scratch folder."""
MAX_OUTPUT_BYTES = 16_000_000
TRAINER_SURVIVES = events.Note(
    text="the trainer was killed, but has not ended yet. If it stays, it is stuck in a driver: restart the machine",
    is_warning=True,
)


class PeerError(TapestryError):
    """The node or the trainer has ended for a reason that a person must fix."""


class Peer:
    """A running peer: one node process and, unless it is auxiliary, one trainer process.

    `run` blocks until the peer has ended. `stop` only sets flags that `run` acts on, so a signal handler may call it.
    The caller holds the state folder's lock.

    A stop takes these steps:

    1. The node is asked to stop, which also happens if the trainer fails.
    2. The node waits for the trainer's step, hands its vote over, and saves its checkpoint. It is killed if overdue.
    3. The trainer exports the Shared Base. It is killed if it makes no progress.

    A second call of `stop` makes the stop *hurried*, which cuts all of these waits short.

    Args:
        preflight: A process that has examined the run, and now becomes the node.
    """

    def __init__(
        self,
        settings: NodeConfig,
        training: TrainerLaunch,
        on_event: Callable[[events.Stamped], None],
        preflight: PreflightProcess | None = None,
    ) -> None:
        self.settings = settings
        self._training = training
        self._on_event = on_event
        self._preflight = preflight

        # The state of a stop. All times are those of `process_s`.
        self._is_stopping = False
        self._first_stop_s = 0.0
        self._is_hurried = False
        """Whether the user has asked twice, or the node's time is up."""
        self._node_asked_s: float | None = None
        """When the node was asked to stop, or None if it has not been."""
        self._trainer_deadline_s = math.inf
        """When a stop kills the trainer, as set by `set_stop_timeouts`. The next attribute is the same for the node."""
        self._node_deadline_s = math.inf

        # The trainer.
        self._early_trainer: subprocess.Popen[bytes] | None = None
        """A trainer that `begin` has started, until `run` takes it over."""
        self._is_trainer_killed = False
        self._scratch: Scratch | None = None
        self._output_fd: int | None = None
        self._stderr_tail: StderrTail | None = None
        self._trainer_activity: ProgressMonitor | None = None
        self._frozen_search: FrozenSearch | None = None

        self.is_machine_free = False
        """Whether the node is running without a trainer."""
        self.exported: Path | None = None
        """The folder with the exported Shared Base, once the trainer has written it."""
        self.kept_checkpoint: KeptCheckpoint | None = None
        """A checkpoint in memory: before `run` the one to resume from, and after it the one of a short stop."""

    def stop(self, trainer_limit_s: float | None = None) -> None:
        """Ask for a clean end after the step in progress. A second call asks for an end at once.

        With a limit, the trainer is killed after this many seconds, whatever it does, to free its memory and devices.
        """
        self.set_stop_timeouts(trainer_limit_s)
        if not self._is_stopping:
            self._first_stop_s = process_s()
            self._is_stopping = True
        elif process_s() - self._first_stop_s > SECOND_INTERRUPT_AFTER_S:
            self._is_hurried = True

    def set_stop_timeouts(self, trainer_limit_s: float | None, node_limit_s: float | None = None) -> None:
        """Set the seconds from now after which a stop kills the trainer and the node. Earlier limits stay in force.

        It neither asks for a stop nor counts as a second request, so it also suits a peer that is already stopping.
        """
        if trainer_limit_s is not None:
            self._trainer_deadline_s = min(self._trainer_deadline_s, process_s() + trainer_limit_s)
        if node_limit_s is not None:
            self._node_deadline_s = min(self._node_deadline_s, process_s() + node_limit_s)

    def begin(self) -> None:
        """Start the trainer while the preflight process still examines the run, because its imports take seconds.

        Call `run` or `abandon` next. Until then, `settings` may still change. The errors are those of `run`.
        """
        assert self._preflight is not None, "its sockets are the trainer's too"
        if self.settings.has_trainer:
            self._early_trainer = self._start_trainer(self._preflight)

    def abandon(self) -> None:
        """Kill a trainer that `begin` has started, if `run` has not taken it over."""
        if self._early_trainer is not None:
            self._kill_trainer(self._early_trainer)
            self._early_trainer = None
            self._close_output()

    def _kill_trainer(self, trainer: subprocess.Popen[bytes]) -> None:
        """Kill the trainer, and warn if it survives. Later calls do nothing, so it is waited for only once."""
        if self._is_trainer_killed:
            return
        self._is_trainer_killed = True
        if not kill_sandboxed(trainer):
            self._emit(TRAINER_SURVIVES)

    def _emit(self, event: events.AnyEvent) -> None:
        self._on_event(events.Stamped(at=unix_s(), event=event))

    def _close_output(self) -> None:
        if self._output_fd is not None:
            os.close(self._output_fd)
            self._output_fd = None

    def run(self) -> None:
        """Take part until the last round, until `stop`, or until something breaks.

        Raises:
            UsageError: The node refused a typed option.
            PeerError: The node or the trainer failed. The message is its cause.
        """
        trainer_failure = ""
        with self._start_node() as node:
            trainer = self._early_trainer
            self._early_trainer = None
            if trainer is None and self.settings.has_trainer:
                trainer = self._start_trainer(node)
            # The trainer holds its end now. Ours must close, so that the node sees the trainer's death.
            node.control.close()

            try:
                self._follow(node, trainer)
                exit_code, cause = node.outcome()
            finally:
                if self._frozen_search is not None:
                    self._frozen_search.end()
                # A node that was asked to stop before it could listen dies of the signal. That is no failure.
                died_as_asked = self._node_asked_s is not None and node.exit_code == TERMINATED_CODE
                if trainer is not None:
                    trainer_failure = self._end_trainer(trainer, node_failed=node.exit_code != 0 and not died_as_asked)
                if self._scratch is not None:
                    clear(self._scratch.path)
                self._close_output()

        if self.kept_checkpoint is not None:
            self.kept_checkpoint.free_the_rest()
        if trainer_failure:
            raise PeerError(trainer_failure)
        was_killed_while_stopping = self._is_stopping and exit_code < 0
        if exit_code == 0 or was_killed_while_stopping:
            return
        if exit_code == _WRONG_USAGE:
            raise UsageError(cause)
        raise PeerError(cause)

    def _start_node(self) -> NodeProcess:
        settings = self.settings
        child: Child | None = self._preflight
        if self.kept_checkpoint is not None:
            settings = replace(settings, kept_checkpoint=self.kept_checkpoint.event)
            child = Child(settings, self._training.hidden, self.kept_checkpoint.fd)
            self.kept_checkpoint = None
        return NodeProcess(settings, self._training.hidden, self._training.required, child)

    def _follow(self, node: NodeProcess, trainer: subprocess.Popen[bytes] | None) -> None:
        """Pass the node's events on, watch the trainer and carry out a stop, until the node has ended."""
        packing_progress = None if self._scratch is None else ReadProgress(self._scratch.path)
        stalls = StallWatch()
        while not node.ended:
            stamped = node.next_event(_TICK_S)
            if stamped is not None:
                if isinstance(stamped.event, events.CheckpointKept):
                    self.kept_checkpoint = KeptCheckpoint(stamped.event, node.shared_fd)
                self._react_to(stamped.event)
                stalls.see(stamped.event)
                self._on_event(stamped)

            self._emit_own_notes(stalls, packing_progress)
            if self._output_fd is not None:
                trim(self._output_fd, MAX_OUTPUT_BYTES)
            self._advance_stop(node, trainer)

        if self._node_asked_s is not None and node.is_handing_over:
            self._emit(CUT_OFF)

    def _react_to(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.CharterReady):
            self._take_adopted(files.read(Path(event.path)).charter.model)
        if isinstance(event, events.ChainSwitched) and event.rounds_lost and self._scratch:
            # A restart must not bring back the optimizer's state of lost rounds.
            remove_saved_state(self._scratch.path)

    def _emit_own_notes(self, stalls: StallWatch, packing_progress: ReadProgress | None) -> None:
        """Report what the node cannot know: a stalled trainer, its progress on the text, and the search for weights."""
        if self._training.is_built_in_on_gpu:
            warning = stalls.check(process_s())
            if warning is not None:
                self._emit(warning)

        packed_bytes = None if packing_progress is None else packing_progress.poll()
        if packed_bytes is not None:
            text = f"the trainer has packed {format_size(packed_bytes)} of text so far"
            self._emit(events.Note(text=text, holds_up="trainer"))

        if self._scratch is not None:
            for line in take_remarks(self._scratch.path):
                self._emit(events.Note(text=line))
        if self._frozen_search is not None:
            for note in self._frozen_search.take_notes():
                self._emit(note)

    def _advance_stop(self, node: NodeProcess, trainer: subprocess.Popen[bytes] | None) -> None:
        """Ask the node to stop if the user wants that or the trainer has failed, and kill whatever is overdue."""
        if trainer is not None and self._is_trainer_overdue and trainer.poll() is None:
            self._kill_trainer(trainer)
        self.is_machine_free = trainer is None or trainer.poll() is not None

        has_trainer_failed = trainer is not None and trainer.poll() not in (None, 0)
        if self._node_asked_s is None and (self._is_stopping or has_trainer_failed):
            self._node_asked_s = process_s()
            node.ask_to_stop()
        if self._is_stopping and process_s() >= self._node_deadline_s:
            self._is_hurried = True

        # A node that is saving its checkpoint may finish that, unless the user is in a hurry.
        if self._node_asked_s is None or (node.is_saving and not self._is_hurried):
            return
        since_asked_s = process_s() - self._node_asked_s - node.hand_over_s  # the hand-over does not count
        if self._is_node_overdue(since_asked_s):
            node.kill()

    @property
    def _is_trainer_overdue(self) -> bool:
        return self._is_stopping and process_s() >= self._trainer_deadline_s

    def _is_node_overdue(self, since_asked_s: float) -> bool:
        """Return whether to kill a node that was asked to stop. It may still be waiting for its trainer's step."""
        if self._is_hurried or since_asked_s > STEP_LIMIT_S:
            return True
        if self._training.cluster and not self.is_machine_free:
            return False  # a gateway is idle while its job ends a step on other hosts
        # `quiet_s` is the time since the trainer last showed any activity. While it is active, the node may wait.
        quiet_s = since_asked_s if self._trainer_activity is None else self._trainer_activity.quiet_s(counts_work=True)
        return min(quiet_s, since_asked_s) > NODE_STOP_LIMIT_S

    def _take_adopted(self, model: Model) -> None:
        """Keep the tokenizer of `--adopt` if it is the run's, and start the search for an adapter's frozen weights.

        Raises:
            StateError: The state folder cannot be written.
        """
        adopted = self._training.adopted
        settings = self.settings
        state = Path(settings.state)
        if adopted is not None:
            keep_tokenizer(state, adopted, model.tokenizer_digest)

        if model.is_adapter and (adopted or settings.needs_frozen):
            if self._frozen_search is not None:  # a full disk has made the node start again
                self._frozen_search.end()
            self._frozen_search = FrozenSearch(
                state, model, adopted, needs_frozen=settings.needs_frozen, cap_bytes=settings.monthly_bytes
            )

    def _start_trainer(self, node: NodeProcess | PreflightProcess) -> subprocess.Popen[bytes]:
        """Start the trainer in its sandbox. It does its slow imports, and then waits until the node has the charter."""
        training = self._training
        state = Path(self.settings.state)
        fds = {"control_fd": node.control.fileno(), "shared_fd": node.shared_fd, "file_fd": node.file_fd}
        scratch = training.create_folders(state)
        command = training.prepare_command(state, scratch, fds)

        with (scratch.path / OUTPUT).open("a+b") as output:
            output.truncate(0)
            trainer = start_sandboxed(
                command,
                **fds,
                programs=(str(Path(__file__).parents[1]), *program_paths(training.command)),
                data=training.readable(state),
                scratch=scratch,
                output=output if training.command else subprocess.DEVNULL,
                errors=subprocess.PIPE,
                required=max(training.required, training.sandbox.min_level, key=LEVELS.index),
                highest=training.sandbox.requested_level,
                has_driver=training.sandbox.has_driver,
                writable=tuple(filter(None, (training.packed, training.cluster))),
                withheld=() if training.command else KEY_VARIABLES,
                nice=_SHARED_MACHINE_NICE if training.options.is_shared else 0,
                nice_after_s=0.0 if training.command else _START_AT_FULL_PRIORITY_S,
            )
            self._output_fd = os.dup(output.fileno())

        assert trainer.stderr is not None
        self._stderr_tail = StderrTail(trainer.stderr, log_fd=self._output_fd if training.command else None)
        self._trainer_activity = ProgressMonitor(trainer.pid, scratch.writable, scratch.path / OUTPUT)
        self._scratch = scratch
        self._is_trainer_killed = False
        return trainer

    def _end_trainer(self, trainer: subprocess.Popen[bytes], *, node_failed: bool) -> str:
        """Let the trainer write the Shared Base and end. Return the cause if it failed by itself, and otherwise ""."""
        if not node_failed:
            self._await_export(trainer)
        if trainer.poll() is None or self._is_trainer_overdue:
            self._kill_trainer(trainer)
            return ""

        stderr = b"" if self._stderr_tail is None else self._stderr_tail.after_end()  # This also completes the log.
        if trainer.returncode == 0:
            assert self._scratch is not None, "there was a trainer"
            is_script = bool(self._training.command)
            self.exported = take_export(self._scratch.path, Path(self.settings.state), is_script=is_script)
        if trainer.returncode in (0, NODE_GONE) or (node_failed and self._training.command):
            return ""

        cause = read_cause(stderr, trainer.returncode)
        process = "gateway" if self._training.cluster else "trainer"
        return cause or f"the {process} process {describe_exit(trainer.returncode)}"

    def _await_export(self, trainer: subprocess.Popen[bytes]) -> None:
        """Wait until the trainer has ended, or must be killed because it is stuck or the user is in a hurry."""
        assert self._trainer_activity is not None, "there was a trainer"
        began_s = process_s()
        max_quiet_s = EXPORT_QUIET_ON_STOP_S if self._node_asked_s is not None else EXPORT_QUIET_S
        # A user's own script may compute for ever, so for a script only written files count as progress.
        is_built_in = not self._training.command
        self._trainer_activity.quiet_s(counts_work=is_built_in)  # Earlier work is not part of the export.

        while not (self._is_hurried or self._is_trainer_overdue) and process_s() - began_s < EXPORT_LIMIT_S:
            try:
                trainer.wait(_TICK_S)
                return
            except subprocess.TimeoutExpired:
                quiet_s = min(self._trainer_activity.quiet_s(counts_work=is_built_in), process_s() - began_s)
                if quiet_s > max_quiet_s:
                    return


def take_export(scratch: Path, state: Path, *, is_script: bool) -> Path | None:
    """Move the Shared Base that a trainer wrote into the state folder. Return its new folder, or None if there is none.

    An older export in that folder is removed. If it has a signed provenance statement, it is renamed and kept instead.
    What a script with local parameters has saved may contain them, so it is no Shared Base, and gets another name.

    Raises:
        StateError: The state folder cannot be written.
    """
    written = scratch / EXPORT
    folder = state / EXPORT
    if not written.is_dir() or written.is_symlink():
        return None
    if is_script and local_folder(state).exists():
        with disk_errors(state / LOCAL_MODEL):
            remove_tree(state / LOCAL_MODEL, ignore_errors=True)
            rename_path(written, state / LOCAL_MODEL)
        return None

    with disk_errors(folder):
        if (folder / STATEMENT_NAME).exists():
            set_aside(folder)
        else:
            remove_tree(folder, ignore_errors=True)
        rename_path(written, folder)
    return folder
