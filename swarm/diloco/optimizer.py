"""The optimizer that a training loop steps, which makes inner steps and takes part in a round whenever one is due.

In the charter's mode `diloco`, the inner optimizer steps as usual, and the update is the Shared Base minus the weights.
In mode `gradient`, gradients are only accumulated, the update is their mean, and the outer rule is the only optimizer.

The optimizer exchanges messages with its node, always between two steps. A `Base` message brings the new Shared Base
and the planned duration of the next round, if the charter has timed rounds or a token target. The update is due when no
further step fits into that time, or otherwise after a fixed number of steps (`pace.py`). The optimizer then writes it
to the shared vector and sends `UpdateMade`, which is called a *handover*. It waits for the next base unless
`training.waits` is false. In that case the loop continues at once, and its newer steps are later reapplied on top of
the new base (`inner_steps.py`). Buffers are averaged too if the charter includes them (`buffers.py`).

A user's own loop is also watched for weights that it has loaded instead of trained (`weight_guard.py`), and hands over
its last steps if it ends before the run does (`last_steps.py`).

A *rank* is one of the trainer's processes, of which there is one for each device. A *fragment* is the part of the model
that one round averages. Shapes: N elements of the whole model, F of a fragment.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, SupportsFloat, TypeVar

import numpy as np
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.hooks import RemovableHandle

from swarm.charter.manifest import RateDecay, Reduce, Training
from swarm.clock import process_s
from swarm.diloco.buffers import Buffers
from swarm.diloco.hyperparameters import apply_outer_step_limits
from swarm.diloco.inner_steps import InnerSteps, copy_from_first
from swarm.diloco.last_steps import LastSteps, RoundWait
from swarm.diloco.optimizer_list import hookable_parts
from swarm.diloco.pace import RunTokenEstimate, StepPace
from swarm.diloco.parameters import add_gradients, drop_gathered_weights, shared_parameters
from swarm.diloco.ranks import ALONE, Ranks
from swarm.diloco.scoring import score_candidate, temporarily_load
from swarm.diloco.weight_guard import WeightGuard
from swarm.errors import ModelError, NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import (
    Account,
    Base,
    Finish,
    FromNode,
    GoOn,
    Idle,
    Release,
    Released,
    Score,
    Stop,
    TrainerHello,
    UpdateMade,
)
from swarm.node.training.shared_vectors import SharedVectors
from swarm.sovereignty.privacy import Receipt
from swarm.vector.flatten import check_length, schema, schema_digest, tensor_spans, write_spans
from swarm.vector.grid import Fragments, Grid, Readable, Vector
from swarm.vector.outer import OuterStep
from swarm.vector.stored import StoredVector

T = TypeVar("T")

_log = logging.getLogger("tapestry")
_POLL_S = 0.2
_UNCOUNTED_STEPS_WARNING = 100
"""After this many steps of the inner optimizers without `count_step`, the loop has evidently forgotten to call it."""
_INTERRUPTED = "Ctrl+C has ended the wait for their round"
_REPLACED = "the model's weights were replaced after run.wrap"
_REMEDY = (
    "Nothing was handed in: the change would have gone to everybody as this peer's update. Load no weights after "
    "run.wrap, only the optimizer's state, and start the script again. If another optimizer has changed them, wrap all "
    "together: run.wrap(model, [first, second]). If your loop clips or normalises them, do that in a function that you "
    "give to your optimizer's register_step_post_hook before run.wrap. A run begins from weights of your own with "
    "`tapestry found --adopt`"
)


class SwarmOptimizer(torch.optim.Optimizer):
    """Wraps one or several inner optimizers; works with `torch.optim.lr_scheduler`, `GradScaler` and HF `Trainer`."""

    def __init__(
        self,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        end: TrainerEnd,
        shared: SharedVectors,
        training: Training,
        chunk_elements: int = Reduce().chunk_elements,
        ranks: Ranks = ALONE,
        named: Mapping[str, torch.Tensor] | None = None,
        buffers: Buffers | None = None,
    ) -> None:
        """Introduce the model to the node, and block until the Shared Base has been loaded into it.

        Args:
            model: The model to train.
            inner: The optimizer that makes the inner steps.
            end: The link to the node. With several ranks, each creates its own optimizer, and this is a `RankedEnd`.
            shared: The memory through which bases and updates are exchanged with the node.
            training: The charter's training settings.
            chunk_elements: The charter's chunk size, by which the model is cut into fragments.
            ranks: This process's place among the trainer's ranks.
            named: The tensors that form the run's vector, including `buffers.copies`. By default, all parameters.
            buffers: The model's buffers, if the run shares or watches any.

        Raises:
            NetworkError: The node process has ended.
            ModelError: The run's mode does not support several ranks.
        """
        self.inner = inner
        self.__setstate__({"defaults": dict(inner.defaults)})  # torch's constructor would make groups of its own
        self._model = model
        self._buffers = Buffers() if buffers is None else buffers
        self._ranks = ranks
        self._link = end
        self._shared = shared
        self._training = training

        self._named = shared_parameters(model) if named is None else named
        self._weights = tensor_spans(self._named)
        self._replicated = [span for span in self._weights if not span.is_shard]
        """The parameters that every rank has in full. Only the first rank computes their update."""
        own_weights = self._weights if ranks.is_first else [span for span in self._weights if span.is_shard]
        if ranks.count > 1 and training.mode == "gradient":
            raise ModelError("runs of mode `gradient` are for one device: start one rank (`join --devices 1`)")

        self._gradient_N = np.zeros(shared.grid.elements, np.float32) if training.mode == "gradient" else None
        model_grid = Grid(shared.grid.elements, chunk_elements)
        self._fragments = Fragments(model_grid, training.fragments, training.fragment_layout)
        self._base_N = StoredVector.zeros(shared.grid, shared.bases)
        """The newest base, which is borrowed from the node."""
        self._inner_steps = InnerSteps(own_weights, self._base_N, self._fragments)

        # The current round.
        self._round = 0
        self._evaluated_round = 0
        """The last round in which `evaluate_base` has evaluated the base."""
        self._is_update_awaited = False
        """Whether the node is waiting for this round's update."""
        self._is_update_urgent = False
        """Whether the node wants the update right after the current step."""
        self._pace = StepPace(training, ranks)
        self._run_tokens = RunTokenEstimate()

        # Settings and callbacks that the loop may provide.
        self.least_tokens: int | None = None
        """Set this to the tokens of your smallest step if your loop shortens its last step to `tokens_left`."""
        self.receipt: Callable[[int], Receipt] | None = None
        """Under differential privacy, a function that returns the privacy accounting for an update's step count."""
        self.score_with: Callable[[nn.Module], float] | None = None
        """A function that returns the model's held-out loss, for votes on new bases. With None, the peer abstains."""
        self.score_pieces_with: Callable[[nn.Module], Sequence[float]] | None = None
        """Replaces `score_with`, and returns a loss for each piece of the data so that votes can allow for noise.

        If it returns no losses, the peer abstains.
        """
        self.before_update: Callable[[], None] | None = None
        """Called before an update leaves. Save the data loader's position here, so that no restart repeats it."""
        self.handed_over: Callable[[], None] | None = None
        """Called after an update is handed over and before any wait for the next base, between two inner steps."""
        self.at_final_base: Callable[[], None] = lambda: None
        """Called with the run's final model as the base, while the last record waits for its score."""

        # State that the loop may read.
        self.is_finished = False
        """True once the node has stopped: the model then holds the final Shared Base."""
        self.final_round = 0
        self.lr_decay = RateDecay()
        """How the built-in trainer's learning rate falls, by the rules in force."""
        self.inner_lr = training.inner_lr
        """The peak rate, by the rules in force. An adaptive outer schedule raises it in a large swarm."""
        self.outer_step: OuterStep | None = None
        """The settings of the last adaptive outer step, which adjust the inner weight decay and momentum."""
        self.is_interrupted = False
        """Whether a person has asked the loop to end."""

        # Watching a user's own loop.
        self._is_before_first_step = True
        self._guard: WeightGuard | None = None
        self._hooks: list[RemovableHandle] = []
        self._is_in_step = False
        self._uncounted_steps = 0
        self._has_stepped_alone = False
        """Whether the loop has made a step since this peer finished."""

        # What `finish` needs in order to hand over the last steps.
        self._account = Account()
        self._last_update: UpdateMade | None = None
        """The last update that had steps."""
        self._sent_s: float | None = None
        self._last_round_trip_s = 0.0
        """The time from the last update to the base that followed it."""
        self._last_steps: LastSteps | None = None
        """Set once the loop has ended by itself."""

        end.send(TrainerHello(schema_digest(schema(self._named.items()))))
        self._wait_for_node()

    # The groups and the state are the inner optimizer's own, so that schedulers reach it. They are looked up on every
    # access, because `load_state_dict` replaces both.

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return self.inner.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.inner.param_groups = groups

    @property
    def state(self) -> Any:
        return self.inner.state

    @state.setter
    def state(self, state: Any) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.inner.state = state

    @property
    def round(self) -> int:
        """The round being trained for."""
        return self._round

    @property
    def training(self) -> Training:
        """The charter's training settings."""
        return self._training

    @property
    def base_N(self) -> Vector:
        """A whole copy of the newest Shared Base."""
        if self._base_N.grid.chunks == 1:
            return self._base_N[:].copy()  # within one chunk, slicing gives only a view
        return self._base_N[:]

    @property
    def stored_base_N(self) -> Readable:
        """The newest Shared Base, without a copy. It can be read until the optimizer takes the next one."""
        return self._base_N

    @property
    def steps(self) -> int:
        """Inner steps since the last update."""
        return self._pace.steps

    @property
    def tokens_on_record(self) -> int:
        """The tokens of all peers before this round, if the learning rate's schedule depends on them."""
        return self._run_tokens.on_record

    @property
    def tokens_of_run(self) -> int:
        """`tokens_on_record`, plus an estimate of the tokens that all peers have trained on since."""
        return self._run_tokens.estimate(self._pace.tokens)

    @property
    def tokens_left(self) -> int | None:
        """Tokens that fit into the rest of this round at the latest pace; None if nothing limits the next step."""
        return self._pace.tokens_left() if self._is_update_awaited else None

    @property
    def sums_gradients(self) -> bool:
        """Whether gradients are added up until a round, and the inner optimizer makes no step."""
        return self._gradient_N is not None

    def evaluate_base(self, fn: Callable[[nn.Module], T]) -> T | None:
        """Call `fn` with the model while it holds the newest Shared Base, and return the result.

        The loop's own steps since that base are set aside during the call. In a run with fragments, `fn` is called in
        only one round of each pass over them, and other rounds return None.
        """
        fragments = self._fragments.count
        is_same_pass = (self._round - 1) // fragments == (self._evaluated_round - 1) // fragments
        if self._round > self._evaluated_round and is_same_pass:
            return None
        self._evaluated_round = self._round

        model_holds_base = self.steps == 0 and fragments == 1 and self._is_update_awaited
        if model_holds_base:
            try:
                return fn(self._model)
            finally:
                drop_gathered_weights(self._model)
        with temporarily_load(self._model, self._weights, self._base_N, self._buffers):
            return fn(self._model)

    def of_base(self, look: Callable[[nn.Module], T]) -> T | None:
        """The former name of `evaluate_base`."""
        return self.evaluate_base(look)

    def report(self, *, tokens: int, loss: float | SupportsFloat) -> None:
        """Count the tokens of the coming step and show its loss. Without this call, a step counts as one token.

        Every rank reports its own tokens, and the first one's loss is shown.

        Args:
            loss: A number or a scalar tensor. A tensor synchronises with its device only when the loss is shown.
        """
        self._pace.report(tokens, loss)

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Make one inner step, and take part in a round if one is due.

        Once `is_finished` is true, this makes only inner steps, and warns that they are not shared.

        Raises:
            ModelError: The loop has loaded weights since `run.wrap`.
            NetworkError: The node process has ended.
            KeyboardInterrupt: Ctrl+C has stopped this peer, but the loop has ignored `is_finished`.
        """
        self._before_inner_step()
        self._is_in_step = True
        try:
            loss = self._inner_step(closure)
        finally:
            self._is_in_step = False

        if self._guard is not None:
            self._guard.after_step()
        self.count_step()
        return loss

    def _inner_step(self, closure: Callable[[], float] | None) -> Any:
        if self.sums_gradients and not self.is_finished:
            with torch.enable_grad():
                return None if closure is None else closure()
        if closure is None:
            return self.inner.step()  # not every optimizer takes this argument
        return self.inner.step(closure)

    def count_step(self) -> None:
        """Count a step, and take part in a round if one is due.

        Call this instead of `step`, once in each iteration, if your loop steps the wrapped optimizers itself.

        Raises:
            ModelError: The loop has loaded weights since `run.wrap`.
            NetworkError: The node process has ended.
        """
        if self.is_finished:
            return
        self._uncounted_steps = 0
        # In a watched loop the first real step checks the weights, and a GradScaler may have skipped this one.
        if self._guard is None:
            self._is_before_first_step = False
        if self._gradient_N is not None:
            add_gradients(self._weights, self._gradient_N)
        self._pace.count_step()

        # The node may have sent `Stop` and ended during a long step. If it has ended otherwise, `poll` raises.
        with suppress(NetworkError):
            progress = self._pace.progress(self._round)
            if progress is not None:
                self._link.send(progress)

        while not self.is_finished:
            message = self._link.poll()
            if message is None:
                break
            self._handle_between_steps(message)
        self._hand_over_if_due()

    def idle(self, seconds: float) -> bool:
        """Wait up to `seconds` for the node while your loop cannot train. Return False once the node has stopped.

        Earlier steps are still handed over when an update is due. If there are none, rounds continue without this peer.

        Raises:
            NetworkError: The node process has ended.
        """
        message = self._link.wait(seconds)
        if message is not None:
            self._handle_between_steps(message)
        if self.steps:
            self._hand_over_if_due()
        self._pace.skip_wait()
        return not self.is_finished

    def sit_out(self) -> None:
        """Make no more steps in this round, but hand the update over when other peers do, and load the next base.

        Raises:
            ModelError: Something else has changed the weights since the optimizer was created.
            NetworkError: The node process has ended.
        """
        self._check_weights_before_first_step()
        limit_s = self._pace.left_s() if self._is_update_awaited else None
        message = self._link.wait(limit_s)
        if message is not None:
            self._handle_between_steps(message)

        is_due = message is None or self._is_update_urgent
        if not self.is_finished and self._is_update_awaited and is_due:
            self._hand_over()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.inner.add_param_group(param_group)

    def restore_base(self) -> None:
        """Load the newest Shared Base into the model, discarding all changes since."""
        drop_gathered_weights(self._model)
        write_spans(self._base_N, self._weights)
        self._buffers.write()
        self._has_stepped_alone = False

    # --- handing over updates -----------------------------------------------------------------------------------------

    def _hand_over_if_due(self) -> None:
        if self.is_finished or not self._is_update_awaited:
            return
        if self._is_update_urgent or self._pace.is_due(self.least_tokens):
            self._hand_over()

    def _hand_over(self) -> None:
        """Hand the update over, and then wait for the next base if the charter says so."""
        if self._has_foreign_weights():
            raise ModelError(f"{_REPLACED}. {_REMEDY}")
        self._send_update()
        if self._training.waits:
            self._wait_for_node()

    def _send_update(self, tokens: int | None = None) -> None:
        """Give the node this round's update, which counts for `tokens`, or by default for the tokens of its steps."""
        self._write_update()
        receipt = None if self.receipt is None else self.receipt(self.steps)
        message = self._pace.update_made(self._round, self.least_tokens, receipt)
        if tokens is not None:
            message = replace(message, tokens=tokens)
        if message.steps:
            self._last_update = message
        self._is_update_awaited = False
        self._run_tokens.handed_over = self._pace.tokens

        # The message passes the shared vector to the node, so every rank must have written its part by then.
        self._ranks.wait()
        if self.before_update is not None:
            self.before_update()
        self._link.send(message)
        self._sent_s = process_s()

        if self.handed_over is not None:
            self.handed_over()
        self._start_counting()

    def _write_update(self) -> None:
        """Write this rank's part of the round's update to the vector that it shares with the node."""
        update_F = self._shared.update_F
        self._buffers.read()
        if self.steps:
            self._buffers.warn_of_unshared()

        if self._gradient_N is None:
            fragment = self._fragments.of_round(self._round)
            self._inner_steps.take_update(fragment, update_F, keeps_training=not self._training.waits)
        else:
            self._gradient_N /= np.float32(max(1, self.steps))
            update_F[:] = self._gradient_N

    def _start_counting(self) -> None:
        self._pace.restart()
        if self._gradient_N is not None:
            self._gradient_N[:] = 0

    # --- messages from the node ---------------------------------------------------------------------------------------

    def _wait_for_node(self) -> None:
        """Handle the node's messages until it sends a base, lets training continue without one, or stops."""
        while True:
            message = self._link.receive()
            if isinstance(message, GoOn):
                self._inner_steps.resume()
                self._start_counting()
                return
            self._handle(message)
            if isinstance(message, Base | Stop):
                return

    def _handle_between_steps(self, message: FromNode) -> None:
        self._handle(message)
        if isinstance(message, Release):
            # Another base or the end follows at once, and should not have to wait for a step that may be long.
            self._wait_for_node()

    def _handle(self, message: FromNode) -> None:
        match message:
            case Base():
                self._handle_base(message)
            case Release():  # the node no longer wants this round's update
                self._is_update_awaited = False
                self._link.send(Released())
            case Finish(round_number):  # the node wants this round's update now
                self._is_update_urgent = round_number == self._round
            case Score(number, table):  # `table` locates a proposed base in the shared memory
                candidate = temporarily_load(self._model, self._weights, self._shared.base(table), self._buffers)
                self._link.send(score_candidate(number, candidate, self.score_pieces_with, self.score_with))
            case Stop():
                self._base_N = self._shared.base(message.table)
                self._stop_at(message.round)
                if self._last_steps is not None:
                    self._last_steps.settle(message.account)
            case _:
                pass  # the message is outdated, because it crossed one of ours on the way

    def _handle_base(self, base: Base) -> None:
        """Load a new base and begin its round. Hand the update over at once if it is due already."""
        self._account = base.account
        if self._sent_s is not None:
            self._last_round_trip_s = process_s() - self._sent_s
            self._sent_s = None

        self._load_base(base)
        # The first rank's next message lets the node free the previous base, so no rank may still be reading that.
        self._ranks.wait()
        # `base.keeps` says that the steps since the last update survive on the new base.
        if not (base.keeps_steps and self.steps):
            self._start_counting()

        is_first_base = not self._round
        self._begin_round(base)
        if base.is_final:
            self._evaluated_round = base.round
            self.at_final_base()
        if self._last_steps is not None:
            self._last_steps.on_base(base)
            return

        # The first base arrives in the constructor, where no loop can have scored a final model yet. And under
        # differential privacy, an update without steps would mean that the privacy budget is spent.
        is_unscored = base.is_final and is_first_base
        may_be_empty = self.receipt is None and not is_unscored
        is_due_at_once = base.seconds == 0.0 and may_be_empty
        if is_due_at_once or (self.steps and self._pace.is_due(self.least_tokens)):
            self._hand_over()

    def _load_base(self, base: Base) -> None:
        """Load a new base into the model, keeping the steps that are in no update yet if the node allows that."""
        if self._guard is not None:
            self._guard.before_step()  # now, because the base would overwrite the traces of a load
        if base.is_fresh:
            self.state.clear()
        self._base_N = self._shared.base(base.table)
        check_length(self._named, self._base_N)
        drop_gathered_weights(self._model)

        # With several fragments, even a trainer that has waited holds unsent steps in the other fragments.
        has_unsent_steps = self.steps > 0 or (self._round > 0 and self._fragments.count > 1)
        if base.keeps_steps and has_unsent_steps and not self.sums_gradients:
            changed_fragments = self._fragments.changed(self._round, base.round - 1)
            self._buffers.read()
            self._inner_steps.follow(self._base_N, changed_fragments)
            copy_from_first(self._replicated, self._ranks)
            # Running statistics are measurements, so adding their change to a base that has made the same change would
            # overshoot. A trainer that has waited has no such change, and takes the base's statistics so that its last
            # ones do not recur in a second secure sum.
            self._buffers.write(statistics=self._training.waits and not self.steps)
        else:
            self._inner_steps.begin(self._base_N)
            write_spans(self._base_N, () if self._ranks.is_first else self._replicated)
            self._buffers.write()

        if self._guard is not None:
            self._guard.accept()

    def _begin_round(self, base: Base) -> None:
        """Adopt the round's number, schedule and planned duration from a base."""
        self._round = base.round
        self.lr_decay = base.lr_decay
        self.outer_step = base.outer_step
        self.inner_lr = base.inner_lr or self._training.inner_lr
        if base.outer_step is not None:
            self.inner_lr *= base.outer_step.inner_lr_factor
        apply_outer_step_limits(self.param_groups, base.outer_step)

        self._run_tokens.follow(base.round, base.tokens)
        self._pace.begin_round(base.seconds, base.since_s)
        self._is_update_awaited = True
        self._is_update_urgent = False

    # --- ending -------------------------------------------------------------------------------------------------------

    def finish(self, *, is_secure: bool) -> None:
        """Hand over the last steps of a loop that has ended, wait for their round, and load the Shared Base.

        Every rank calls this. It warns if the base lacks those steps.

        Args:
            is_secure: Whether the run uses secure aggregation.
        """
        if self.is_finished:
            if self._has_stepped_alone:
                self.restore_base()
            return

        if self._uncounted_steps:
            self._pace.count_step()
        last_steps = LastSteps(self._fragments, self._pace.tokens, self._last_update, is_secure=is_secure)
        self._last_steps = last_steps
        if self._last_update is not None and not self._is_update_awaited:
            last_steps.note_sent(self._last_update.round)

        try:
            self._hand_over_last_steps(last_steps)
        except NetworkError as error:
            last_steps.fail(str(error))
        except KeyboardInterrupt:
            last_steps.fail(_INTERRUPTED)
            raise
        finally:
            if not self.is_finished:
                self._stop_at(self._round - 1)
                with suppress(NetworkError):
                    self._link.send(Idle(is_idle=True))  # so that no round waits for this loop
            if self._ranks.is_first:
                last_steps.warn(self.final_round)

    def _hand_over_last_steps(self, last_steps: LastSteps) -> None:
        """Serve the node until no steps are left to hand over or to wait for, or until a wait has taken too long."""
        if self._has_foreign_weights():
            last_steps.give_up(f"{_REPLACED}, so nothing more was handed in")

        round_wait = self._start_round_wait()
        while not self.is_finished:
            if self._ranks.any(condition=self.is_interrupted):
                last_steps.fail(_INTERRUPTED)
                return

            message = self._link.wait(0.0 if self._is_update_awaited else _POLL_S)
            if message is not None:
                self._handle(message)
            elif self._is_update_awaited:
                tokens = last_steps.next_update(self._round, self._account)
                if tokens is None:
                    return
                round_wait = self._start_round_wait()
                self._send_update(tokens)
            elif self._ranks.broadcast(round_wait.is_over(process_s())):
                last_steps.fail(round_wait.timeout_cause)
                return
            elif self._ranks.is_first:
                round_wait.show_progress(process_s())

    def _start_round_wait(self) -> RoundWait:
        # If rounds are counted in steps or tokens, the other peers first have to finish theirs.
        others_s = 0.0 if self._training.due == "seconds" else self._pace.left_s()
        limit_s = others_s + self._account.round_limit_s + self._last_round_trip_s
        return RoundWait(self._round, process_s(), limit_s)

    def _stop_at(self, final_round: int) -> None:
        self.restore_base()
        self.is_finished = True
        self.final_round = final_round

    # --- watching a user's own loop -----------------------------------------------------------------------------------

    def watch_loop(self) -> None:
        """Start watching a user's loop, which may load weights, or step the inner optimizers directly."""
        stepped = (parameter for group in self.param_groups for parameter in group["params"])
        self._guard = WeightGuard(self._model, self._weights, stepped)
        for part in hookable_parts(self.inner):
            self._hooks.append(part.register_step_pre_hook(self._before_direct_step))
            self._hooks.append(part.register_step_post_hook(self._after_direct_step))

    def release_loop(self) -> None:
        """Remove all hooks when the loop leaves the run, so that it can continue to train alone without warnings."""
        for hook in self._hooks:
            hook.remove()
        if self._guard is not None:
            self._guard.close()
        self._guard = None
        self._has_stepped_alone = True

    def _before_direct_step(self, *_: object) -> None:
        if not self._is_in_step:
            self._before_inner_step()

    def _after_direct_step(self, *_: object) -> None:
        if self._is_in_step or self._guard is None or self.is_finished:
            return
        self._guard.after_step()
        self._uncounted_steps += 1
        if self._uncounted_steps == _UNCOUNTED_STEPS_WARNING:
            _log.warning(
                "this loop steps its own optimizers and takes part in no round: step the optimizer that run.wrap has "
                "returned, or call its count_step() once in each iteration"
            )

    def _before_inner_step(self) -> None:
        """Check the weights, and apply the run's limits to whatever the loop's own schedules have set."""
        if self.is_finished:
            self._warn_of_step_alone()
            return

        self._check_weights_before_first_step()
        if self._guard is not None:
            self._guard.before_step()
            # Several ranks must fail together, so they leave this to the collective check before the next update.
            if self._ranks.count == 1 and self._guard.is_known_tripped:
                raise ModelError(f"{_REPLACED}. {_REMEDY}")
        apply_outer_step_limits(self.param_groups, self.outer_step)

    def _warn_of_step_alone(self) -> None:
        if self.is_interrupted:
            raise KeyboardInterrupt
        if not self._has_stepped_alone and self._ranks.is_first:
            _log.warning(
                "this peer has finished with round %d, so further steps are not shared, and leaving the run puts the "
                "Shared Base back into the model. End the loop when optimizer.is_finished. To train on alone, leave "
                "the run first",
                self.final_round,
            )
        self._has_stepped_alone = True

    def _has_foreign_weights(self) -> bool:
        """Return whether the loop has replaced weights on any rank."""
        if self._guard is None:
            return False
        self._guard.before_step()
        return self._ranks.any(condition=self._guard.is_tripped)

    def _check_weights_before_first_step(self) -> None:
        """Check once that the model still holds the base, so that an old checkpoint cannot become an update.

        Raises:
            ModelError: Something else has changed the weights.
        """
        if not self._is_before_first_step:
            return
        changed_name = self._inner_steps.first_changed_tensor()
        if self._ranks.any(condition=changed_name is not None):
            culprit = changed_name or "on another rank"
            raise ModelError(
                f"the model's weights ({culprit} first) were changed after run.wrap, which had loaded the Shared Base "
                f"into them. {_REMEDY}"
            )
        self._is_before_first_step = False
