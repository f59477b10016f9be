"""Runs one peer: starts its node and its trainer, passes their events on, and stops both cleanly.

The supervisor has no sandbox: it hashes the data, downloads models and serves metrics, but never talks to other peers.
It ends when the node has ended. If it is killed, the node, the trainer and the daemon end too.
"""

import math
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from peers.data.handover import ReadProgress, TrainerData, clear, hand_over, take_remarks
from peers.data.tokenizer import keep_tokenizer
from peers.machine.sandbox_level import HIGHEST, SandboxChoice
from peers.machine.trainer_memory import Choices
from peers.models.lora.frozen_sources import FrozenSearch
from peers.provenance.subjects import STATEMENT_NAME
from peers.running.stall_watch import StallWatch
from peers.terminal.figures import format_size
from peers.training.config import TrainerConfig
from peers.training.launcher import NODE_GONE, Launch, ProgressMonitor, StderrTail, kill_sandboxed
from peers.training.state.files import remove_saved_state
from swarm import events
from swarm.charter import files
from swarm.charter.model import Model
from swarm.clock import process_s, unix_s
from swarm.corpora.frozen import FOLDER_NAME as FROZEN
from swarm.corpora.model_files import FOLDER_NAME as MODEL_FILES
from swarm.errors import StateError, TapestryError, UsageError
from swarm.node.lifecycle.config import TRAINER_STOP_LIMIT_S, NodeConfig
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.node.lifecycle.preflight_process import PreflightProcess
from swarm.node.lifecycle.spawn import AGAIN_AFTER_S, CUT_OFF, NodeProcess, describe_exit, read_cause
from swarm.node.sinks.keys import HOLD_KEYS
from swarm.runtime.output_log import trim
from swarm.sandbox.levels import LEVELS, NONE
from swarm.sandbox.places import program_paths
from swarm.sandbox.start import Scratch, start_sandboxed
from swarm.storage.disk import disk_errors
from swarm.storage.shared_base import EXPORT, set_aside

NODE_STOP_LIMIT_S = 4.0
"""A node that was asked to stop and waits for no working trainer is ended after so long. Its state on disk is whole."""
STEP_LIMIT_S = TRAINER_STOP_LIMIT_S + NODE_STOP_LIMIT_S
"""The same limit, whatever the trainer does."""
EXPORT_QUIET_S = 60.0
"""After the last round, a trainer that writes the Shared Base is ended if it makes no progress for so long."""
EXPORT_QUIET_ON_STOP_S = 3.0
"""The same after Ctrl+C: a person should not wait, and the state folder holds the Shared Base anyway."""
EXPORT_LIMIT_S = 3600.0
"""For the whole export, even if it makes progress."""
_TICK_S = 0.2
OUTPUT = "output.log"
"""The output of a user's own script, in its scratch folder."""
MAX_OUTPUT_BYTES = 16_000_000
TRAINER_SURVIVES = events.Note(
    text="the trainer was killed, but has not ended yet. If it stays, it is stuck in a driver: restart the machine",
    is_warning=True,
)


class PeerError(TapestryError):
    """The node or the trainer ended with a cause that a person must mend."""


@dataclass(frozen=True)
class TrainerLaunch:
    """All that the supervisor needs to start a trainer in its sandbox."""

    given: TrainerData
    data: Path | None
    """The folder that the trainer may read and the node may not; None for the run's own corpora."""
    packed: Path | None = None
    """The folder in which the built-in trainer keeps the text as tokens. The node may not open it either."""
    options: Choices = field(default_factory=Choices)
    adopted: Path | None = None
    """The checkpoint folder that the run began from. The trainer and the state folder need its tokenizer."""
    required: str = NONE
    """The policy forbids training below this isolation level."""
    sandbox: SandboxChoice = HIGHEST
    command: Sequence[str] = ()
    """A user's own training script, which calls `swarm.join`; empty for the built-in trainer."""
    cluster: Path | None = None
    """The folder of a cluster's job. Its gateway then takes the trainer's place, and may not read the data either."""

    @property
    def takes_corpora(self) -> bool:
        return self.data is None and self.cluster is None

    @property
    def is_built_in_on_gpu(self) -> bool:
        """Whether our own trainer runs on an accelerator. A user's script or job may pause its steps at will."""
        return self.options.on_accelerator and not self.command and self.cluster is None

    @property
    def hidden(self) -> tuple[Path, ...]:
        """The folders that the node may not read."""
        return tuple(filter(None, (self.data, self.packed, self.cluster)))

    def readable(self, state: Path) -> tuple[Path, ...]:
        """The paths that the trainer may read: its data or the run's corpora, and the model's files."""
        data = () if self.cluster else (self.data or state / CORPORA_NAME,)
        if self.adopted is None:
            return *data, state / MODEL_FILES, state / FROZEN
        # The files of a hub snapshot are links that lead out of its folder.
        linked = (path.resolve() for path in self.adopted.iterdir() if path.is_symlink() and path.is_file())
        return *data, state / MODEL_FILES, state / FROZEN, self.adopted, *linked


class Peer:
    """A running peer. `run` blocks until the peer has ended; `stop` may be called from a signal handler."""

    def __init__(
        self,
        settings: NodeConfig,
        training: TrainerLaunch,
        on_event: Callable[[events.Stamped], None],
        scout: PreflightProcess | None = None,
    ) -> None:
        """`scout` becomes the node, if given. The caller holds the state folder's lock."""
        self._scout = scout
        self.settings = settings
        self._training = training
        self._on_event = on_event
        self._stopping = False
        self._stopped_s = 0.0
        self._is_hurried = False
        """Whether the user has asked twice, or the node's time is up."""
        self._asked_s: float | None = None
        self._trainer_until_s = math.inf
        self._node_until_s = math.inf
        self._trainer: subprocess.Popen[bytes] | None = None
        self._is_trainer_killed = False
        self._scratch: Scratch | None = None
        self._output_fd: int | None = None
        self._words: StderrTail | None = None
        self._movement: ProgressMonitor | None = None
        self._search: FrozenSearch | None = None
        self.is_machine_free = False
        """Whether this peer runs on without a trainer."""
        self.exported: Path | None = None
        """The folder with the exported Shared Base, once the trainer has written it."""

    def stop(self, trainer_limit_s: float | None = None) -> None:
        """Asks for a clean end after the step in progress. A second call asks for an end at once.

        With a limit, the trainer is ended after so many seconds, whatever it does: then its memory and devices are
        free.
        """
        self.limit_stop(trainer_limit_s)
        if not self._stopping:
            self._stopping, self._stopped_s = True, process_s()
        elif process_s() - self._stopped_s > AGAIN_AFTER_S:
            self._is_hurried = True

    def limit_stop(self, trainer_limit_s: float | None, node_limit_s: float | None = None) -> None:
        """Sets the seconds from now after which a stop kills the trainer and the node. Earlier limits stay in force.

        It neither asks for a stop nor counts as a second request, so it also suits a peer that is already stopping.
        """
        if trainer_limit_s is not None:
            self._trainer_until_s = min(self._trainer_until_s, process_s() + trainer_limit_s)
        if node_limit_s is not None:
            self._node_until_s = min(self._node_until_s, process_s() + node_limit_s)

    def begin(self) -> None:
        """Starts the trainer while the scout still examines the run: imports take seconds, then the trainer waits for a
        charter.

        Raises the errors of `run`. Call `run` or `abandon` next; `settings` may change until then.
        """
        assert self._scout is not None, "its sockets are the trainer's too"
        if self.settings.has_trainer:
            self._trainer = self._start_trainer(self._scout)

    def abandon(self) -> None:
        """Ends a trainer that `begin` has started, if `run` has not taken it over."""
        if self._trainer is not None:
            self._kill_trainer(self._trainer)
            self._trainer = None
            self._close_output()

    def _kill_trainer(self, trainer: subprocess.Popen[bytes]) -> None:
        """Kills the trainer, and warns if it survives. It is waited for only once."""
        if self._is_trainer_killed:
            return
        self._is_trainer_killed = True
        if not kill_sandboxed(trainer):
            self._on_event(events.Stamped(at=unix_s(), event=TRAINER_SURVIVES))

    def _close_output(self) -> None:
        if self._output_fd is not None:
            os.close(self._output_fd)
            self._output_fd = None

    def run(self) -> None:
        """Takes part until the last round, until `stop`, or until something breaks.

        Raises:
            UsageError: the node refused a typed option.
            PeerError: the node or the trainer failed; the message is its cause.
        """
        with NodeProcess(self.settings, self._training.hidden, self._training.required, self._scout) as node:
            trainer, self._trainer = self._trainer, None
            if trainer is None and self.settings.has_trainer:
                trainer = self._start_trainer(node)
            # The trainer holds its end now. Ours must close, so that the node sees the trainer's death.
            node.control.close()
            try:
                self._follow(node, trainer)
                code, cause = node.outcome()
            finally:
                if self._search is not None:
                    self._search.end()
                # A node that was asked to stop before it could listen dies of the signal. That is no failure.
                obeyed = self._asked_s is not None and node.exit_code == -signal.SIGTERM
                complaint = trainer and self._end_trainer(trainer, failed=node.exit_code != 0 and not obeyed)
                if self._scratch is not None:
                    clear(self._scratch.path)
                self._close_output()
        if complaint:
            raise PeerError(complaint)
        if code == 0 or (self._stopping and code < 0):
            return
        raise UsageError(cause) if code == 2 else PeerError(cause)

    def _follow(self, node: NodeProcess, trainer: subprocess.Popen[bytes] | None) -> None:
        """Passes the node's events on until the node has ended. If the trainer fails, the node is asked to stop."""
        read = None if self._scratch is None else ReadProgress(self._scratch.path)
        stalls = StallWatch()
        while not node.ended:
            stamped = node.next_event(_TICK_S)
            if stamped is not None:
                if isinstance(stamped.event, events.CharterReady):
                    self._take_adopted(files.read(Path(stamped.event.path)).charter.model)
                if isinstance(stamped.event, events.ChainSwitched) and stamped.event.rounds_lost and self._scratch:
                    remove_saved_state(
                        self._scratch.path
                    )  # a restart must not bring back the optimizer's state of lost rounds
                stalls.see(stamped.event)
                self._on_event(stamped)
            if self._training.is_built_in_on_gpu and (warning := stalls.check(process_s())) is not None:
                self._on_event(events.Stamped(at=unix_s(), event=warning))
            if read is not None and (count := read.poll()) is not None:
                note = events.Note(
                    text=f"the trainer has packed {format_size(count)} of text so far", holds_up="trainer"
                )
                self._on_event(events.Stamped(at=unix_s(), event=note))
            if self._scratch is not None:
                for line in take_remarks(self._scratch.path):
                    self._on_event(events.Stamped(at=unix_s(), event=events.Note(text=line)))
            for note in () if self._search is None else self._search.take_notes():
                self._on_event(events.Stamped(at=unix_s(), event=note))
            if self._output_fd is not None:
                trim(self._output_fd, MAX_OUTPUT_BYTES)
            if trainer is not None and self._is_trainer_overdue and trainer.poll() is None:
                self._kill_trainer(trainer)
            self.is_machine_free = trainer is None or trainer.poll() is not None
            has_failed = trainer is not None and trainer.poll() not in (None, 0)
            if self._asked_s is None and (self._stopping or has_failed):
                self._asked_s = process_s()
                node.ask_to_stop()
            if self._stopping and process_s() >= self._node_until_s:
                self._is_hurried = True
            if self._asked_s is None or (node.is_saving and not self._is_hurried):
                continue
            if self._is_too_long(process_s() - self._asked_s - node.hand_over_s):
                node.kill()
        if self._asked_s is not None and node.is_handing_over:
            self._on_event(events.Stamped(at=unix_s(), event=CUT_OFF))

    @property
    def _is_trainer_overdue(self) -> bool:
        return self._stopping and process_s() >= self._trainer_until_s

    def _is_too_long(self, since_asked_s: float) -> bool:
        """Whether to end a node that was asked to stop. It may still wait for its trainer's step."""
        if self._is_hurried or since_asked_s > STEP_LIMIT_S:
            return True
        if self._training.cluster and not self.is_machine_free:
            return False  # a gateway is idle while its job ends a step on other hosts
        quiet_s = since_asked_s if self._movement is None else self._movement.quiet_s(counts_work=True)
        return min(quiet_s, since_asked_s) > NODE_STOP_LIMIT_S

    def _take_adopted(self, model: Model) -> None:
        """Keeps an adopted tokenizer if it is the run's, and searches frozen weights. Raises StateError."""
        adopted, node, state = self._training.adopted, self.settings, Path(self.settings.state)
        if adopted is not None:
            keep_tokenizer(state, adopted, model.tokenizer_digest)
        if model.is_adapter and (adopted or node.needs_frozen):
            if self._search is not None:  # a full disk has made the node start again
                self._search.end()
            self._search = FrozenSearch(
                state, model, adopted, needs_frozen=node.needs_frozen, cap_bytes=node.monthly_bytes
            )

    def _start_trainer(self, node: NodeProcess | PreflightProcess) -> subprocess.Popen[bytes]:
        """Starts the trainer at once: its imports take seconds. Then it waits until the node has the charter."""
        training, state = self._training, Path(self.settings.state)
        fds = {"control_fd": node.control.fileno(), "shared_fd": node.shared_fd, "file_fd": node.file_fd}
        try:
            scratch = Scratch(state)
            # A folder that is missing at the start stays hidden from the trainer.
            for name in (MODEL_FILES, FROZEN, *([CORPORA_NAME] if training.takes_corpora else [])):
                (state / name).mkdir(exist_ok=True)
        except OSError as error:
            raise StateError(f"cannot use the state folder {self.settings.state}: {error.strerror}") from None
        if training.cluster is not None:
            with disk_errors(training.cluster):
                training.cluster.mkdir(mode=0o770, exist_ok=True)
        shutil.rmtree(scratch.path / EXPORT, ignore_errors=True)
        config = TrainerConfig(
            **fds,
            data="" if training.command else str(hand_over(training.given, scratch.path.absolute())),
            packed=str(training.packed or ""),
            provided=training.takes_corpora,
            cluster=str(training.cluster or ""),
            adopted=str(training.adopted or ""),
            state=self.settings.state,
            options=training.options,
            scratch=str(scratch.path.absolute()),
            export=str(scratch.path.absolute() / EXPORT),
        )
        module = "peers.gateway" if training.cluster else "peers.training.trainer"
        built_in = [sys.executable, "-P", "-m", module, msgspec.json.encode(config).decode()]
        command = [*training.command] or built_in
        if training.options.ranks > 1:
            launch = Launch(ranks=training.options.ranks, threads=training.options.threads_of_rank, **fds)
            launcher = [sys.executable, "-P", "-m", "peers.training.launcher"]
            command = [*launcher, msgspec.json.encode(launch).decode(), *command]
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
                required=max(training.required, training.sandbox.lowest, key=LEVELS.index),
                highest=training.sandbox.highest,
                has_driver=training.sandbox.has_driver,
                own=tuple(filter(None, (training.packed, training.cluster))),
                withheld=() if training.command else HOLD_KEYS,
                nice=10 if training.options.is_shared else 0,
            )
            self._output_fd = os.dup(output.fileno())
        assert trainer.stderr is not None
        self._words = StderrTail(trainer.stderr)
        self._movement = ProgressMonitor(trainer.pid, scratch.path, OUTPUT)
        self._scratch = scratch
        self._is_trainer_killed = False
        return trainer

    def _end_trainer(self, trainer: subprocess.Popen[bytes], *, failed: bool) -> str:
        """Waits until the trainer has written the Shared Base. Returns its complaint if it failed by itself."""
        if not failed:
            self._await_export(trainer)
        if trainer.poll() is None or self._is_trainer_overdue:
            self._kill_trainer(trainer)
            return ""
        if trainer.returncode == 0:
            assert self._scratch is not None, "there was a trainer"
            self.exported = take_export(self._scratch.path, Path(self.settings.state))
        if trainer.returncode in (0, NODE_GONE) or (failed and self._training.command):
            return ""
        cause = "" if self._words is None else read_cause(self._words.after_end(), trainer.returncode)
        who = "gateway" if self._training.cluster else "trainer"
        return cause or f"the {who} process {describe_exit(trainer.returncode)}"

    def _await_export(self, trainer: subprocess.Popen[bytes]) -> None:
        """Waits until the trainer has ended, or must be killed: it makes no progress, or the user is in a hurry."""
        assert self._movement is not None, "there was a trainer"
        began_s = process_s()
        most_quiet_s = EXPORT_QUIET_ON_STOP_S if self._asked_s is not None else EXPORT_QUIET_S
        # A user's own script may compute for ever. Only files show that it is about to end.
        is_built_in = not self._training.command
        self._movement.quiet_s(counts_work=is_built_in)  # earlier work is no export
        while not (self._is_hurried or self._is_trainer_overdue) and process_s() - began_s < EXPORT_LIMIT_S:
            try:
                trainer.wait(_TICK_S)
                return
            except subprocess.TimeoutExpired:
                if min(self._movement.quiet_s(counts_work=is_built_in), process_s() - began_s) > most_quiet_s:
                    return


def take_export(scratch: Path, state: Path) -> Path | None:
    """Moves the Shared Base that a trainer wrote out of its scratch folder; None if it wrote nothing.

    An older Shared Base is removed. A signed one is renamed instead, and keeps its statement.

    Raises:
        StateError: the disk refuses.
    """
    written, folder = scratch / EXPORT, state / EXPORT
    if not written.is_dir() or written.is_symlink():
        return None
    with disk_errors(folder):
        if (folder / STATEMENT_NAME).exists():
            set_aside(folder)
        else:
            shutil.rmtree(folder, ignore_errors=True)
        written.rename(folder)
    return folder
