"""`Swarm`, the handle that `swarm.join` returns, and the stand-ins for a node that another process has started."""

import atexit
import json
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Self

from swarm import events
from swarm.charter import files, signing
from swarm.charter.manifest import SecureSum
from swarm.charter.signing import SignedCharter
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import ModelError, NetworkError, UsageError
from swarm.events import AnyEvent, NodeStopped, Note
from swarm.node.lifecycle.spawn import NodeProcess
from swarm.sandbox.start import CONTROL_VARIABLE, FILE_VARIABLE, SCRATCH_NAME, SCRATCH_VARIABLE, SHARED_VARIABLE
from swarm.storage.disk import read_file

if TYPE_CHECKING:
    import torch

    from swarm.diloco.optimizer import SwarmOptimizer
    from swarm.node.training.link import TrainerEnd

_log = logging.getLogger("tapestry")
_LOOK_EVERY_S = 0.2
_LEAVING = b"\nleaving the run after this step; Ctrl+C again interrupts at once\n"
_TORCHRUN = "TORCHELASTIC_RUN_ID"
"""`torchrun` sets this variable for the processes that it starts."""


class SupervisedNode:
    """The node of the peer that this script trains for.

    `tapestry join --trainer` starts a script beside its node, and gives the script a socket to it. Of a script's ranks,
    only the first has a node of its own, given or started.
    """

    def __init__(self) -> None:
        """Takes the descriptors named in the environment. Raises UsageError when they are missing or cannot be used."""
        try:
            self.shared_fd = int(os.environ.pop(SHARED_VARIABLE))
            self.file_fd = int(os.environ.pop(FILE_VARIABLE, "-1"))
            control_fd = os.environ.pop(CONTROL_VARIABLE, "")
            self.control = socket.socket(fileno=int(control_fd)) if control_fd else None
            """The first rank's socket to the node; None for the other ranks."""
            self.state = Path(os.environ.get(SCRATCH_VARIABLE, "")).parent
        except (KeyError, ValueError, OSError):
            if _TORCHRUN in os.environ:
                raise UsageError(
                    "torchrun closes what a peer gives its script: leave it out, and say `tapestry join --devices N`"
                ) from None
            raise UsageError(
                f"{CONTROL_VARIABLE} and {SHARED_VARIABLE} are for tapestry join --trainer to set: unset them"
            ) from None

    def close(self) -> None:
        if self.control is not None:
            self.control.close()


class FirstRanksNode:
    """The node that the first rank of this loop has started."""

    control = None

    def __init__(self, process: int, shared_fd: int, file_fd: int) -> None:
        """Opens the vectors that a process shares with its node. Raises NetworkError if the process has ended."""
        try:
            self.shared_fd = os.open(f"/proc/{process}/fd/{shared_fd}", os.O_RDWR)
            self.file_fd = os.open(f"/proc/{process}/fd/{file_fd}", os.O_RDWR) if file_fd >= 0 else -1
        except OSError as error:
            raise NetworkError(f"the first rank's vectors cannot be opened: {error.strerror}") from None

    def close(self) -> None:
        """Does nothing: the first rank ends the node."""


def log_note(note: Note) -> None:
    _log.log(logging.WARNING if note.is_warning else logging.INFO, "%s", note.text)


def log_event(event: AnyEvent) -> None:
    """Says why a loop waits or its steps do not count: it has no peer's screen."""
    match event:
        case Note():
            log_note(event)
        case events.QuorumMissing() | events.IslandBegan():
            _log.warning("round %d waits for more voters. Missing: %s", event.round, ", ".join(event.missing))
        case events.IslandEnded():
            _log.warning("enough voters are online: rounds go on")
        case events.UpdateDenied():
            _log.warning("this round's update stays on this machine: %s", event.reason)
        case events.RolledBack():
            _log.warning("the founders have taken the run back to round %d", event.round)
        case _:
            pass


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
        self._score: Callable[[torch.nn.Module], float] | None = None
        self._optimizer: SwarmOptimizer | None = None
        self._has_left = False
        self._happened: list[AnyEvent] = []
        """Events that were read at the end, for the next call of `events`."""
        self._handles_ctrl_c = False

    @property
    def round(self) -> int:
        """The round that the loop is training for. It is 0 before `wrap`, and the last round after the end."""
        if self._optimizer is None:
            return 0
        return self._optimizer.final_round if self._optimizer.is_finished else self._optimizer.round

    def wrap(
        self, model: "torch.nn.Module", optimizer: "torch.optim.Optimizer | Sequence[torch.optim.Optimizer]"
    ) -> "SwarmOptimizer":
        """Returns an optimizer that also takes part in rounds; `model` holds the Shared Base when this returns.

        Load no weights afterwards: the next step refuses them. The optimizer's own state may be loaded.
        Buffers and frozen parameters stay out of the rounds, unless the charter was made with them.

        Args:
            optimizer: one optimizer, or a list of all that train the model. The returned optimizer steps them in
                order. A loop that steps them itself calls `count_step` instead.

        Raises:
            UsageError: this run has wrapped a model already.
            NetworkError: the node process has ended, for example because this model is not the charter's.
            ModelError: nothing keeps the models of several ranks together; or the model's adapter, frozen weights or
                trainable parameters are not the charter's.
        """
        from swarm.diloco.buffers import vector_by_config, vector_by_layout
        from swarm.diloco.layout import Layout
        from swarm.diloco.optimizer import SwarmOptimizer
        from swarm.diloco.optimizer_list import as_one
        from swarm.diloco.parameters import is_kept_together, unwrap_model
        from swarm.diloco.ranked_end import RankedEnd
        from swarm.diloco.sketch import SKETCH_NAME, check_frozen
        from swarm.node.training.shared_vectors import SharedVectors

        if self._has_left:
            raise NetworkError("this loop has left the run: call run.wrap inside `with swarm.join(...)`")
        if self._optimizer is not None:
            raise UsageError(
                "run.wrap was called twice, and a peer trains one model. Wrap several optimizers together, as in "
                "run.wrap(model, [first, second]), and put several networks into one nn.ModuleDict. TapestryCallback "
                "calls run.wrap itself"
            )
        inner = as_one(optimizer)
        if self._ranks.count > 1 and not is_kept_together(model):
            raise ModelError(
                f"{self._ranks.count} ranks would train {self._ranks.count} models: put the model into "
                "DistributedDataParallel, or fully_shard it, before run.wrap"
            )
        charter, first = self.charter, self._link
        if charter.model.named_tensors:
            named, buffers = vector_by_layout(model, Layout.read(self.model_files(), charter.model))
        else:
            named, buffers = vector_by_config(model, charter.model)
        if charter.model.is_adapter:
            check_frozen(unwrap_model(model), read_file(self.model_files() / SKETCH_NAME) or b"", charter.model.origin)
        shared = SharedVectors(self._node.shared_fd, self._node.file_fd, self.state)
        end = RankedEnd(first, self._ranks) if first is None or self._ranks.count > 1 else first
        self._optimizer = SwarmOptimizer(
            model, inner, end, shared, charter.training, charter.reduce.chunk_elements, self._ranks, named, buffers
        )
        self._optimizer.score_with = self._score
        self._optimizer.watch_loop()
        atexit.register(self._warn_if_unfinished)
        return self._optimizer

    def model_files(self) -> Path:
        """Waits for the tokenizer, chat template and licence of the run's adopted model. Returns their verified folder.

        Every rank calls this, before `wrap`.

        Raises:
            UsageError: the run has adopted no model folder.
            NetworkError: the node process has ended.
        """
        from swarm.corpora import mailbox, model_files  # numpy

        if not self.charter.model.files_digest:
            raise UsageError("this run has adopted no model folder, so it has no such files: bring your own")
        self.wait_until(partial(mailbox.has_model_files, self.state / SCRATCH_NAME))
        return self.state / model_files.FOLDER_NAME

    def wait_until(self, is_here: Callable[[], bool]) -> None:
        """Waits for files that the node fetches. Raises NetworkError if it ends first."""

        def wait() -> bytes:
            assert self._link is not None, "only rank 0 has a link to the node"
            while not is_here():
                if self._link.has_message(_LOOK_EVERY_S):
                    raise NetworkError("the node ended before the model's files were here")
            return b""

        self._ranks.broadcast_bytes(wait)

    @property
    def has_own_node(self) -> bool:
        """Whether this process has started the node. Otherwise a peer or the first rank has."""
        return isinstance(self._node, NodeProcess)

    @cached_property
    def _link(self) -> "TrainerEnd | None":
        """The first rank's end of the socket to the node, behind the node's first message."""
        from swarm.node.training.link import TrainerEnd

        link = None if self._node.control is None else TrainerEnd(self._node.control)
        if link is not None and self.has_own_node:
            link.await_charter()
        return link

    def score_with(self, score: "Callable[[torch.nn.Module], float]") -> None:
        """Lets this peer vote on new bases, in runs whose charter asks members for it (`[quality]`).

        Args:
            score: the model's loss on this peer's own held-out data, the lower the better. It is called with the
                wrapped model, which holds a candidate base meanwhile, while the loop waits in `optimizer.step()`.
        """
        self._score = score
        if self._optimizer is not None:
            self._optimizer.score_with = score

    def events(self) -> list[AnyEvent]:
        """Events since the last call, in order. Only the process that has started the node gets any."""
        happened, self._happened = self._happened, []
        while isinstance(self._node, NodeProcess) and (stamped := self._node.next_event(0.0)) is not None:
            happened.append(stamped.event)
        return happened

    def where(self) -> bytes:
        """The process id, descriptors, state folder and charter with which other ranks find this one's node."""
        node, charter = self._node, files.encode_toml(self._signed)
        return json.dumps((os.getpid(), node.shared_fd, node.file_fd, str(self.state), charter)).encode()

    def close(self) -> None:
        """Leaves the run; the node saves its state first. The end of a `with` block does the same.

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
        optimizer = None if self._has_left else self._optimizer
        self._has_left = True
        is_clean_end = error is None or (isinstance(error, SystemExit) and not error.code)
        try:
            if optimizer is not None and is_clean_end:
                if optimizer.is_finished or self._ranks.is_connected:
                    optimizer.finish(is_secure=isinstance(self.charter.aggregation, SecureSum))
                else:
                    self._warn_if_unfinished()
        finally:
            atexit.unregister(self._warn_if_unfinished)
            self._release_ctrl_c()
            if optimizer is not None:
                optimizer.release_loop()
            self._node.close()

    def _warn_if_unfinished(self) -> None:
        if self._optimizer is not None and not self._optimizer.is_finished and self._ranks.is_first:
            _log.warning(
                "this loop's last steps were not handed over, and its model is not the Shared Base: call run.close() "
                "right after the loop, or end the `with swarm.join(...)` block there"
            )

    def __enter__(self) -> Self:
        # Only the main thread gets signals. A program's own handler stays, and a peer handles Ctrl+C for its script.
        is_free = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if (
            is_free
            and threading.current_thread() is threading.main_thread()
            and not isinstance(self._node, SupervisedNode)
        ):
            signal.signal(signal.SIGINT, self._end_after_the_step)
            self._handles_ctrl_c = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._leave(error)
        if isinstance(self._node, NodeProcess):
            self._node.outcome()  # waits until its last events are here
        self._happened = self.events()
        saved = [event.saved for event in self._happened if isinstance(event, NodeStopped)]
        was_cut_short = error is not None or (self._optimizer is not None and self._optimizer.is_interrupted)
        if saved:
            _log.log(logging.WARNING if was_cut_short else logging.INFO, "left the run; saved: %s", saved[-1])

    def _release_ctrl_c(self) -> None:
        if self._handles_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            self._handles_ctrl_c = False

    def _end_after_the_step(self, number: int, frame: FrameType | None) -> None:
        """Handles the first Ctrl+C. It interrupts at once only if no loop would notice a clean end."""
        self._release_ctrl_c()
        if self._optimizer is None or self._optimizer.is_finished:
            raise KeyboardInterrupt
        self._optimizer.is_interrupted = True
        if isinstance(self._node, NodeProcess):  # else the first rank is interrupted as well, and asks its node
            self._node.ask_to_stop()
            with suppress(OSError):  # not through `print`, which the signal may have interrupted
                os.write(2, _LEAVING)
