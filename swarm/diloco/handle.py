"""Defines `Swarm`, the handle to a run that `swarm.join` and `swarm.start` return to a training script.

A `Swarm` wraps the script's optimizer, and leaves the run cleanly at the end. It reaches its node in one of three ways.
Normally the script has started the node itself (`NodeProcess`). Under `tapestry join --trainer`, the supervisor has
started both (`SupervisedNode`). In a script with several ranks, the later ranks use the first one's (`FirstRanksNode`).
"""

import atexit
import json
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, Self

from swarm import events
from swarm.charter import files, signing
from swarm.charter.manifest import SecureSum
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.diloco.stop_signals import TERMINATION_SIGNALS, StopSignals, exception_for
from swarm.errors import ModelError, NetworkError, UsageError
from swarm.events import AnyEvent, NodeStopped, Note
from swarm.node.lifecycle.spawn import SECOND_INTERRUPT_AFTER_S, NodeProcess, disconnect
from swarm.platform.files import open_descriptor
from swarm.platform.processes import STOP_SIGNALS, TERMINATED_CODE, inherited_file, inherited_socket
from swarm.sandbox.start import CONTROL_VARIABLE, FILE_VARIABLE, SCRATCH_NAME, SCRATCH_VARIABLE, SHARED_VARIABLE
from swarm.storage.disk import read_file
from swarm.storage.local_folder import PARAMETERS_NAME, local_folder
from swarm.telemetry.scores import describe_score
from swarm.telemetry.warnings import evidence_kept, halted

if TYPE_CHECKING:
    import torch

    from swarm.diloco.local_keeper import LocalKeeper
    from swarm.diloco.local_parameters import LocalParameters
    from swarm.diloco.optimizer import SwarmOptimizer
    from swarm.node.training.link import TrainerEnd

_log = logging.getLogger("tapestry")
_POLL_S = 0.2
_LEAVING = b"\nleaving the run after this step; Ctrl+C or SIGTERM again interrupts at once\n"
_MAX_WARNING_CHARACTERS = 600
"""A warning for the peer's screen is cut to this length, because the node limits what a trainer may send."""
_TORCHRUN_VARIABLE = "TORCHELASTIC_RUN_ID"
"""`torchrun` sets this variable for the processes that it starts."""
_open_runs: dict[Path, Swarm] = {}
"""The runs whose nodes this process has started and not closed yet, by their state folders."""


class SupervisedNode:
    """A node that `tapestry join --trainer` has started beside this script.

    The supervisor passes the shared vectors, and for the first rank a socket to the node, as file descriptors whose
    numbers are in environment variables.

    Raises:
        UsageError: The descriptors are missing or unusable.
    """

    def __init__(self) -> None:
        try:
            self.shared_fd = inherited_file(int(os.environ.pop(SHARED_VARIABLE)))
            self.file_fd = inherited_file(int(os.environ.pop(FILE_VARIABLE, "-1")))
            control_fd = os.environ.pop(CONTROL_VARIABLE, "")
            self.control = inherited_socket(int(control_fd)) if control_fd else None
            """The first rank's socket to the node, or None on the other ranks."""
            self.state = Path(os.environ.get(SCRATCH_VARIABLE, "")).parent
        except KeyError, ValueError, OSError:
            if _TORCHRUN_VARIABLE in os.environ:
                raise UsageError(
                    "torchrun closes what a peer gives its script: leave it out, and say `tapestry join --devices N`"
                ) from None
            raise UsageError(
                f"{CONTROL_VARIABLE} and {SHARED_VARIABLE} are for tapestry join --trainer to set: unset them"
            ) from None

    def close(self) -> None:
        """Close the socket to the node, if this rank has it."""
        if self.control is not None:
            disconnect(self.control)


class FirstRanksNode:
    """The node that this script's first rank has started, as another rank sees it: shared vectors, but no socket.

    The arguments are the first rank's process id, and the numbers that the descriptors have in that process.

    Raises:
        NetworkError: The first rank has ended.
    """

    control = None

    def __init__(self, pid: int, shared_fd: int, file_fd: int) -> None:
        try:
            self.shared_fd = open_descriptor(f"/proc/{pid}/fd/{shared_fd}", os.O_RDWR)
            self.file_fd = open_descriptor(f"/proc/{pid}/fd/{file_fd}", os.O_RDWR) if file_fd >= 0 else -1
        except OSError as error:
            raise NetworkError(f"the first rank's vectors cannot be opened: {error.strerror}") from None

    def close(self) -> None:
        """Do nothing, because the first rank ends the node."""


class Host(Protocol):
    """The further duties of a script that hosts its run with `swarm.start`."""

    def local_patterns(self, model: "torch.nn.Module", given: Sequence[str]) -> tuple[str, ...]:
        """Add the patterns of `swarm.start` to those of `wrap`. Raises UsageError if the initial weights match one."""
        ...

    def close(self) -> None:
        """Stop the run's server."""


def log_note(note: Note) -> None:
    """Write a note from the node to the `tapestry` logger."""
    _log.log(logging.WARNING if note.is_warning else logging.INFO, "%s", note.text)


def log_event(event: AnyEvent) -> None:
    """Log the scores, and why a loop waits or its steps do not count, since a script has no status screen."""
    match event:
        case Note():
            log_note(event)
        case events.BaseScored():
            _log.log(logging.WARNING if event.is_worse else logging.INFO, "%s", describe_score(event))
        case events.QuorumMissing() | events.IslandBegan():
            _log.warning("round %d waits for more voters. Missing: %s", event.round, ", ".join(event.missing))
        case events.IslandEnded():
            _log.warning("enough voters are online: rounds continue")
        case events.UpdateDenied():
            _log.warning("this round's update stays on this machine: %s", event.reason)
        case events.RunHalted():
            _log.error("%s", halted(event.round, event.reason, event.evidence))
        case events.HaltEnded():
            _log.warning("this peer is no longer halted: %s", event.reason)
        case events.EvidenceKept():
            _log.warning("%s", evidence_kept(event.reason, event.evidence))
        case events.RunEnded():
            _log.log(logging.INFO if event.is_final else logging.WARNING, "this peer stops: %s", event.reason)
        case events.RolledBack():
            _log.warning("the founders have taken the run back to round %d", event.round)
        case _:
            pass


def is_open_here(state: Path) -> bool:
    """Return whether a run of this process still has a node or a server, as after an earlier cell of a notebook."""
    run = _open_runs.get(state.resolve())
    return run is not None and run.has_processes


class Swarm:
    """This process's connection to a run. Call `close` or use a `with` block to leave the swarm cleanly."""

    def __init__(
        self,
        node: NodeProcess | SupervisedNode | FirstRanksNode,
        signed: SignedCharter,
        ranks: Ranks = ALONE,
        state: Path = Path(),
    ) -> None:
        self._node = node
        self.state = state
        """The peer's state folder."""
        self._ranks = ranks
        self._signed = signed
        self.charter = signed.charter
        """The run's charter."""
        self.run_id = signing.run_id(self.charter)
        self.invite: str | None = None
        """The invite with which others join this run, or None if this process has joined without one."""
        self.host: Host | None = None
        self._score: Callable[[torch.nn.Module], float] | None = None
        self._optimizer: SwarmOptimizer | None = None
        self._has_left = False
        self._unread_events: list[AnyEvent] = []
        """The events that `__exit__` has collected, which the next call of `events` returns."""
        self._folder = state.resolve()
        self._pid = os.getpid()
        self._signals = StopSignals(self._on_stop_signal)
        self._signalled_s: float | None = None
        """When the first stop signal came."""
        self._is_closing = False

        atexit.register(self._close_at_exit)
        if isinstance(node, NodeProcess):
            _open_runs[self._folder] = self
        # Ctrl+C needs a `with` block, because it is also a notebook's stop button, after which the loop may continue.
        if isinstance(node, NodeProcess | FirstRanksNode):
            self._signals.catch(TERMINATION_SIGNALS)

    def __deepcopy__(self, memo: object) -> Self:
        """Return this same connection, so that a model which refers to its run can be copied."""
        return self

    @property
    def round(self) -> int:
        """The round that the loop is training for. It is 0 before `wrap`, and the last round after the end."""
        if self._optimizer is None:
            return 0
        return self._optimizer.final_round if self._optimizer.is_finished else self._optimizer.round

    def wrap(
        self,
        model: "torch.nn.Module",
        optimizer: "torch.optim.Optimizer | Sequence[torch.optim.Optimizer]",
        *,
        local: Iterable[str] = (),
        outer_momentum: bool = True,
    ) -> "SwarmOptimizer":
        """Return an optimizer that also takes part in rounds. When this returns, `model` holds the Shared Base.

        Load no weights afterwards, because the next step would refuse them. You may load the optimizer's own state.
        Buffers and frozen parameters stay out of the rounds, unless the charter was made with them.

        The optimizer adds no differential privacy, which only the built-in trainer gives. If the run or your policy
        demands it, `swarm.join` has already refused the loop.

        Args:
            optimizer: One optimizer, or a list of all that train the model. The returned optimizer steps them in
                order. A loop that steps them itself calls `count_step` instead.
            local: Patterns for the parameters and buffers that stay on this machine, such as `["head", "*.norm"]`.
                Each names a tensor or a whole module. They are trained as usual, and no Shared Base changes them.
                The state folder keeps their values, which this call loads after a restart.
            outer_momentum: Whether the loop asks for outer momentum while that would help, and lowers its optimizer's
                momentum and weight decay in return. It applies to runs of `swarm.start` and `found --adopt FILE`.

        Raises:
            UsageError: This run has already wrapped a model, a pattern in `local` matches nothing, or the run cannot
                have local parameters because it averages gradients. Such a run also refuses an optimizer whose step it
                cannot make.
            StateError: The stored local parameters are damaged.
            NetworkError: The node process has ended, for example because this model is not the charter's.
            ModelError: Nothing keeps the models of several ranks in sync, or the model's adapter, frozen weights or
                trainable parameters are not the charter's.
        """
        from swarm.diloco.buffers import vector_by_config, vector_by_layout
        from swarm.diloco.layout import Layout
        from swarm.diloco.local_parameters import LocalParameters, read_patterns
        from swarm.diloco.model_names import unwrap_model
        from swarm.diloco.momentum_request import MomentumRequest
        from swarm.diloco.optimizer import SwarmOptimizer
        from swarm.diloco.optimizer_list import combine_optimizers
        from swarm.diloco.parameters import is_synchronised
        from swarm.diloco.ranked_end import RankedEnd
        from swarm.diloco.sketch import SKETCH_NAME, check_frozen
        from swarm.node.training.shared_vectors import SharedVectors

        if self._has_left:
            raise NetworkError("this loop has left the run: call run.wrap inside `with swarm.join(...)`")
        if self._optimizer is not None:
            raise UsageError(
                "run.wrap was called twice, and a peer trains one model. Wrap several optimizers together, as in "
                "run.wrap(model, [first, second]), and put several networks into one nn.ModuleDict. TapestryCallback "
                "calls run.wrap itself. To begin anew in a notebook, call run.close() and join again"
            )
        inner = combine_optimizers(optimizer)
        if self._ranks.count > 1 and not is_synchronised(model):
            raise ModelError(
                f"{self._ranks.count} ranks would train {self._ranks.count} models: put the model into "
                "DistributedDataParallel, or fully_shard it, before run.wrap"
            )

        stepped_ids = {id(parameter) for group in inner.param_groups for parameter in group["params"]}
        if stepped_ids.isdisjoint(map(id, model.parameters())):
            self._warn(
                "this optimizer has none of the model's parameters, as happens to a copied or loaded one, so its steps "
                "are not shared: build it from model.parameters(), and give it the other's state with load_state_dict"
            )

        patterns = read_patterns(local)
        if self.host is not None:
            patterns = self.host.local_patterns(model, patterns)
        if patterns:
            self._check_local_is_possible()
        local_parameters = LocalParameters(model, patterns)
        for warning in local_parameters.warnings_about_model():
            self._warn(warning)

        charter = self.charter
        link = self._link
        if charter.model.named_tensors:
            named, buffers = vector_by_layout(model, Layout.read(self.model_files(), charter.model), local_parameters)
        else:
            named, buffers = vector_by_config(model, charter.model, local_parameters)
        if charter.model.is_adapter:
            sketch = read_file(self.model_files() / SKETCH_NAME) or b""
            check_frozen(unwrap_model(model), sketch, charter.model.origin, local_parameters)
        local_keeper = self._keep_local(model, local_parameters)
        if charter.training.mode == "gradient" and not charter.has_declared_optimizer:
            self._warn(
                "this run steps with the charter's outer optimizer, so your optimizer's settings and your learning "
                "rate schedule have no effect. A run of `tapestry found --mode gradient` follows them"
            )

        shared = SharedVectors(self._node.shared_fd, self._node.file_fd, self.state)
        if link is None or self._ranks.count > 1:
            link = RankedEnd(link, self._ranks)
        self._optimizer = SwarmOptimizer(
            model,
            inner,
            link,
            shared,
            charter.training,
            charter.reduce.chunk_elements,
            self._ranks,
            named,
            buffers,
            local_keeper,
            charter.has_declared_optimizer,
        )
        self._optimizer.score_with = self._score
        momentum_request = MomentumRequest(is_declined=not outer_momentum, tell=self._warn)
        self._optimizer.watch_loop(self.run_id, momentum_request if charter.has_momentum_on_request else None)
        return self._optimizer

    def _check_local_is_possible(self) -> None:
        if self.charter.privacy.epsilon:
            # Local parameters learn from the data without noise, and every shared gradient depends on them.
            raise UsageError(
                "this run demands differential privacy, which local parameters would undo, because they learn without "
                "noise and shape the shared gradients: train your own head on the finished model instead"
            )
        if self.charter.training.mode == "gradient":
            raise UsageError(
                "this run averages gradients, so your optimizer makes no steps and cannot train local parameters: "
                "leave `local` out, or join a run of mode `diloco`"
            )

    def _keep_local(self, model: "torch.nn.Module", local: "LocalParameters") -> "LocalKeeper | None":
        """Warn of patterns that do not fit the run, and return a keeper if the model has local parameters."""
        from swarm.diloco.local_keeper import LocalKeeper

        for warning in local.warnings_about_run(is_secure=isinstance(self.charter.aggregation, SecureSum)):
            self._warn(warning)
        if local.slots():
            return LocalKeeper(model, local, state=self.state, charter=self.charter, ranks=self._ranks, warn=self._warn)

        stored = local_folder(self.state) / PARAMETERS_NAME
        if stored.exists():
            self._warn(f"this loop has no local parameters, so those that are stored in {stored} stay unused")
        return None

    def _warn(self, text: str) -> None:
        """Log a warning once for all ranks. A peer that has started this script shows it too, as few read the log."""
        from swarm.node.training.messages import Warned

        if not self._ranks.is_first:
            return
        _log.warning("%s", text)
        if isinstance(self._node, SupervisedNode) and self._link is not None:
            with suppress(NetworkError):
                self._link.send(Warned(text[:_MAX_WARNING_CHARACTERS]))

    def model_files(self) -> Path:
        """Wait for the tokenizer, chat template and licence of the run's adopted model, and return their folder.

        The files have been verified. Every rank calls this, before `wrap`.

        Raises:
            UsageError: The run has adopted no model folder.
            NetworkError: The node process has ended.
        """
        from swarm.corpora import mailbox, model_files  # these import numpy, which is slow

        if not self.charter.model.files_digest:
            raise UsageError("this run has adopted no model folder, so it has no such files: bring your own")
        self.wait_until(partial(mailbox.has_model_files, self.state / SCRATCH_NAME))
        return self.state / model_files.FOLDER_NAME

    def wait_until(self, is_here: Callable[[], bool]) -> None:
        """Wait until `is_here` reports that the node has fetched some files. Every rank calls this.

        Raises:
            NetworkError: The node process has ended.
        """

        def wait_on_first_rank() -> bytes:
            assert self._link is not None, "only rank 0 has a link to the node"
            while not is_here():
                if self._link.has_message(_POLL_S):
                    raise NetworkError("the node ended before the model's files were here")
            return b""

        self._ranks.broadcast_bytes(wait_on_first_rank)

    @property
    def has_own_node(self) -> bool:
        """Whether this process has started the node. Otherwise `tapestry join` or the first rank has."""
        return isinstance(self._node, NodeProcess)

    @property
    def has_processes(self) -> bool:
        """Whether a node or a server that this process has started may still be running."""
        is_node_running = isinstance(self._node, NodeProcess) and self._node.exit_code is None
        return is_node_running or self.host is not None

    @cached_property
    def _link(self) -> "TrainerEnd | None":
        """The first rank's link to the node, from which the initial message has been read. None on other ranks."""
        from swarm.node.training.link import TrainerEnd

        if self._node.control is None:
            return None
        if not isinstance(self._node, NodeProcess):  # `join` has read the charter, and the supervisor shows any cause
            return TrainerEnd(self._node.control)
        link = TrainerEnd(self._node.control, self._node.explain_end)
        link.await_charter()
        return link

    def score_with(self, score: "Callable[[torch.nn.Module], float]") -> None:
        """Let this peer vote on new bases, in runs whose charter asks its members to (`[quality]`).

        Args:
            score: Returns the model's loss on this peer's own held-out data. It is called within
                `optimizer.step()`, with the wrapped model, which temporarily holds a candidate base.
        """
        self._score = score
        if self._optimizer is not None:
            self._optimizer.score_with = score

    def events(self) -> list[AnyEvent]:
        """Return the events since the last call, in order. Only the process that has started the node gets any."""
        new_events = self._unread_events
        self._unread_events = []
        if isinstance(self._node, NodeProcess):
            while stamped := self._node.next_event(0.0):
                new_events.append(stamped.event)
        return new_events

    def where(self) -> bytes:
        """Return the process id, descriptors, state folder and charter with which other ranks find this one's node."""
        charter_toml = files.encode_toml(self._signed)
        location = (os.getpid(), self._node.shared_fd, self._node.file_fd, str(self.state), charter_toml)
        return json.dumps(location).encode()

    def close(self) -> None:
        """Leave the run, after the node has saved its state. The end of a `with` block does the same.

        If the loop has ended by itself, this first hands over its last steps, waits for the round that takes them, and
        loads the Shared Base into the model. The wait is limited, and Ctrl+C ends it. A warning says if the base lacks
        those steps. While an exception other than StopIteration is being handled, nothing is handed over and the model
        stays as it is.

        Every rank calls this, before `destroy_process_group`.
        """
        error = sys.exception()
        if isinstance(error, StopIteration):  # the loop has run out of batches
            error = None
        self._leave(error)

    def _leave(self, error: BaseException | None) -> None:
        """Finish the optimizer unless the loop has ended with `error`, and close the node."""
        if os.getpid() != self._pid:  # A forked child is ending, and the run is its parent's.
            return
        optimizer = None if self._has_left else self._optimizer  # only the first call may finish it
        self._has_left = True
        is_clean_end = error is None or (isinstance(error, SystemExit) and not error.code)
        try:
            if optimizer is not None and is_clean_end:
                if optimizer.is_finished or self._ranks.is_connected:
                    optimizer.finish(is_secure=isinstance(self.charter.aggregation, SecureSum))
                else:
                    self._warn_if_unfinished()
        finally:
            if optimizer is not None:
                optimizer.release_loop()
            self._close_processes(error)

    def _close_at_exit(self) -> None:
        """Let the node save its state if the script ends without leaving the run, which would kill it."""
        if os.getpid() == self._pid:
            self._has_left = True
            self._warn_if_unfinished()
            self._close_processes(None)

    def _close_processes(self, error: BaseException | None) -> None:
        """Stop the node and the server. Ctrl+C cuts that short, whereas SIGTERM asks for what is happening anyway."""
        self._is_closing = True
        self._signals.release([signal.SIGINT])
        atexit.unregister(self._close_at_exit)
        is_first_call = _open_runs.get(self._folder) is self
        if is_first_call:
            del _open_runs[self._folder]

        with ExitStack() as afterwards:
            afterwards.callback(self._end_closing)
            if self.host is not None:  # The node needs the server in order to hand over its vote.
                afterwards.callback(self.host.close)
            try:
                self._node.close()
            except RuntimeError, SystemExit:
                # These come from other signal handlers: the script's own, or torch's for a DataLoader's dead worker.
                self._node.close()
                raise
        if is_first_call:
            self._warn_if_node_failed(error)

    def _end_closing(self) -> None:
        self._signals.release(TERMINATION_SIGNALS)
        self._is_closing = False  # A handler of the script's may go on calling ours.

    def _warn_if_node_failed(self, error: BaseException | None) -> None:
        """Say why the node did not stop cleanly, unless the loop ends with an error that says so."""
        if not isinstance(self._node, NodeProcess) or self._node.exit_code in (0, TERMINATED_CODE):
            return
        explanation = self._node.explain_end()
        if explanation != str(error):
            _log.warning("%s", explanation)

    def _warn_if_unfinished(self) -> None:
        if self._optimizer is not None and not self._optimizer.is_finished and self._ranks.is_first:
            _log.warning(
                "this loop's last steps were not handed over, and its model is not the Shared Base: call run.close() "
                "right after the loop, or end the `with swarm.join(...)` block there"
            )

    def __enter__(self) -> Self:
        if not isinstance(self._node, SupervisedNode):  # A supervisor handles the signals itself.
            self._signals.catch(STOP_SIGNALS)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._leave(error)
        if os.getpid() != self._pid:
            return
        if isinstance(self._node, NodeProcess):
            self._node.outcome()  # waits until its last events have arrived
        self._unread_events = self.events()

        saved = [event.saved for event in self._unread_events if isinstance(event, NodeStopped)]
        was_interrupted = self._optimizer is not None and self._optimizer.is_interrupted
        if saved:
            level = logging.WARNING if error is not None or was_interrupted else logging.INFO
            _log.log(level, "left the run; saved: %s", saved[-1])

    def _on_stop_signal(self, number: int) -> None:
        """End the run after this step. After a second signal, or if no loop is training, end the script at once."""
        is_first = self._signalled_s is None
        if self._signalled_s is None:
            self._signalled_s = process_s()
        # Slurm signals every process, and a launcher such as torchrun then passes its own signal on.
        is_duplicate = not is_first and process_s() - self._signalled_s < SECOND_INTERRUPT_AFTER_S
        if number != signal.SIGINT and (is_duplicate or self._is_closing):
            return
        if not is_first or self._optimizer is None or self._optimizer.is_finished:
            raise exception_for(number)

        self._optimizer.interrupt(exception_for(number))
        if isinstance(self._node, NodeProcess):  # otherwise the first rank gets the signal too, and asks its node
            self._node.ask_to_stop()
            with suppress(OSError):  # not through `print`, which the signal may have interrupted
                os.write(2, _LEAVING)
