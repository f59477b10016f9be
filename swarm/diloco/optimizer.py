"""The optimizer that a training loop steps, which makes inner steps and takes part in a round whenever one is due.

It exchanges messages with its node, always between two steps. A round goes like this:

1. A `Base` message brings the new Shared Base (*base*), and may state how long to train on it.
2. The loop makes inner steps until the update is due (`pace.py`), and has enough steps for a secure sum.
3. The optimizer writes the update to the shared vector, and sends `UpdateMade`. This is called a *handover*.
4. It waits for the next base, unless the charter's `training.waits` is false. In that case the loop continues at once,
   and its newer steps are later reapplied on top of the new base.

This file decides when these things happen, and `local_model.py` does the work on the weights. `weight_checks.py` stops
a loop that has loaded weights instead of training them, and `last_steps.py` plans for a loop that ends before its run.
Local parameters take no part in rounds, and `local_keeper.py` only needs to hear of each base and of the end.
`evaluation.py` scores bases on the peer's own data.

In the charter's mode `gradient`, the inner optimizer makes no steps, and `gradients.py` collects the update.

A *rank* is one of the trainer's processes, of which there is one for each device. A *fragment* is the part of the model
that one round averages. The suffix `_N` marks a vector of the whole model.
"""

import logging
import operator
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from typing import Any, SupportsFloat, SupportsIndex

import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.hooks import RemovableHandle

from swarm.charter.manifest import RateDecay, Reduce, Training
from swarm.clock import process_s
from swarm.diloco.buffers import Buffers
from swarm.diloco.evaluation import Evaluation, Evaluations, Measurement, read_metrics
from swarm.diloco.first_batches import FirstBatches
from swarm.diloco.gradients import GradientSum
from swarm.diloco.hyperparameters import apply_outer_step_limits, for_real_batch, for_real_delay
from swarm.diloco.last_steps import TOO_SHORT, LastSteps, RoundWait
from swarm.diloco.local_keeper import LocalKeeper
from swarm.diloco.local_model import LocalModel
from swarm.diloco.momentum_request import MomentumRequest
from swarm.diloco.optimizer_list import hookable_parts
from swarm.diloco.pace import StepPace
from swarm.diloco.parameters import drop_gathered_weights, shared_parameters
from swarm.diloco.ranks import ALONE, Ranks
from swarm.diloco.scoring import score_candidate
from swarm.diloco.token_estimate import RunTokenEstimate
from swarm.diloco.weight_checks import REPLACED, WeightChecks
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import (
    LAST_ROUND,
    Account,
    Base,
    Busy,
    Finish,
    FromNode,
    GoOn,
    HeldBack,
    Idle,
    Release,
    Released,
    Restore,
    Score,
    Stop,
    TrainerHello,
    UpdateMade,
)
from swarm.node.training.shared_vectors import SharedVectors
from swarm.sovereignty.privacy import Receipt
from swarm.vector.grid import Readable, Vector
from swarm.vector.outer import OuterStep

_log = logging.getLogger("tapestry")
_POLL_S = 0.2
_UNCOUNTED_STEPS_WARNING = 100
"""After this many steps of the inner optimizers without `count_step`, the loop has evidently forgotten to call it."""
_INTERRUPTED = "Ctrl+C or another signal has ended the wait for their round"
_CUT_OFF = "the loop was interrupted while Tapestry was changing its weights"


class _UpdateRequest(Enum):
    """When the node wants the update for the current round."""

    NONE = auto()
    """It has the update already, or no longer wants it."""
    WHEN_DUE = auto()
    NOW = auto()
    """It wants the update right after the current step."""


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
        local_keeper: LocalKeeper | None = None,
        declares_optimizer: bool = False,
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
            local_keeper: Looks after the model's local parameters, if it has any.
            declares_optimizer: Whether the run steps its mean gradients with the settings of `inner`.

        Raises:
            NetworkError: The node process has ended.
            ModelError: The run's mode does not support several ranks.
            UsageError: The run cannot make the step of `inner`.
        """
        self.inner = inner
        self.__setstate__({"defaults": dict(inner.defaults)})  # torch's constructor would make groups of its own
        self._ranks = ranks
        self._link = end
        self._shared = shared
        self._training = training
        self._model = LocalModel(
            model,
            buffers=Buffers() if buffers is None else buffers,
            named=shared_parameters(model) if named is None else named,
            shared=shared,
            training=training,
            chunk_elements=chunk_elements,
            ranks=ranks,
        )
        if training.mode == "gradient":
            self._model.gradients = GradientSum(inner, self._model.weights, declares_optimizer=declares_optimizer)
        self._weight_checks = WeightChecks(self._model, ranks)
        self._local_keeper = local_keeper
        self._evaluations = Evaluations(self._holding_base, end, ranks, self._model.fragments.count)

        # The current round.
        self._round = 0
        self._evaluated_round = 0
        """The last round in which `evaluate_base` has evaluated the base."""
        self._request = _UpdateRequest.NONE
        self._is_secure = False
        self._has_held_back = False
        """Whether the node was told that this round's update lacks steps."""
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
        self.on_update: Callable[[int, Readable, int], None] | None = None
        """Called with an update's round, values and steps before it leaves. The values are valid only meanwhile."""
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
        """Whether Ctrl+C or another signal has asked the loop to end."""
        self._interruption: BaseException = KeyboardInterrupt()

        # A user's own loop may step the inner optimizers directly, which hooks on them reveal.
        self._hooks: list[RemovableHandle] = []
        self._is_in_step = False
        """Whether `step` is running, in which case the hooks do nothing."""
        self._uncounted_steps = 0
        """The direct steps since the last `count_step`."""
        self._has_stepped_alone = False
        """Whether the loop has made a step since this peer finished."""
        self._momentum_request: MomentumRequest | None = None
        """Set for a user's own loop, if the run has outer momentum on request."""
        self._first_batches: FirstBatches | None = None

        # What `finish` needs in order to hand over the last steps.
        self._account = Account()
        """What the node last reported about the fate of this trainer's updates."""
        self._last_update: UpdateMade | None = None
        """The last update that had steps."""
        self._sent_s: float | None = None
        """When the last update was sent, until the next base arrives."""
        self._last_round_trip_s = 0.0
        """The time from the last update to the base that followed it."""
        self._delay_share = 1.0
        """The steps during that time, as a share of the steps in that update."""
        self._last_steps: LastSteps | None = None
        """Set once the loop has ended by itself."""

        end.send(TrainerHello(self._model.schema_digest()))
        self._wait_for_node()

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        """Save or copy the inner optimizer in place of this one, whose link to the node cannot be duplicated."""
        # Unlike a function of ours, this one lets the file be loaded where Tapestry is not installed.
        return operator.getitem, ((self.inner,), 0)

    # The groups and the state are the inner optimizer's own, so that schedulers reach it. They are looked up on every
    # access, because `load_state_dict` replaces both.

    @property
    def restore(self) -> Restore | None:
        """The newest restore of this peer's state folder from a backup, if any. Mix its `id` into your data's seed."""
        return self._account.restore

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
    def base_round(self) -> int:
        """The round that has produced the newest Shared Base, or 0 for the initial weights."""
        return self.final_round if self.is_finished else self._round - 1

    @property
    def training(self) -> Training:
        """The charter's training settings."""
        return self._training

    @property
    def base_N(self) -> Vector:
        """A whole copy of the newest Shared Base."""
        stored_N = self._model.base_N
        if stored_N.grid.chunks == 1:
            return stored_N[:].copy()  # within one chunk, slicing gives only a view
        return stored_N[:]

    @property
    def stored_base_N(self) -> Readable:
        """The newest Shared Base, without a copy. It can be read until the optimizer takes the next one."""
        return self._model.base_N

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
        return self._model.sums_gradients

    @property
    def global_step(self) -> int:
        """The optimizer steps that a run of `found --mode gradient` had made before this round, or 0 in other runs.

        A schedule that follows this number gives a newcomer the same learning rate as the other peers.
        """
        return 0 if self._model.gradients is None else self._model.gradients.global_step

    def evaluate_base[T](self, fn: Callable[[nn.Module], T]) -> T | None:
        """Call `fn` with the model while it holds the newest Shared Base, and return the result.

        The loop's own steps since that base are set aside during the call. In a run with fragments, `fn` is called in
        only one round of each pass over them, and other rounds return None.
        """
        fragments = self._model.fragments.count
        current_pass = (self._round - 1) // fragments
        evaluated_pass = (self._evaluated_round - 1) // fragments
        if self._round > self._evaluated_round and current_pass == evaluated_pass:
            return None
        self._evaluated_round = self._round
        with self._holding_base() as module:
            return fn(module)

    @contextmanager
    def _holding_base(self) -> Generator[nn.Module]:
        """Let the model hold the newest Shared Base for the duration of a `with` block."""
        is_unchanged = self.steps == 0 and self._model.fragments.count == 1 and self._is_update_awaited
        is_restored = self.is_finished and not self._has_stepped_alone
        if is_unchanged or is_restored:
            try:
                yield self._model.module
            finally:
                drop_gathered_weights(self._model.module)
        else:
            with self._model.temporarily_load(self._model.base_N) as module:
                yield module

    def add_metrics(
        self,
        evaluate: Callable[[nn.Module], Mapping[str, Any]],
        *,
        higher_is_better: bool | Collection[str] = False,
        every: int | None = None,
    ) -> None:
        """Follow your own metrics of the Shared Base, which `tapestry status` shows at the start and now.

        Args:
            evaluate: Takes the model, and returns a dict of up to 32 named metrics. Each is a number, or better one
                number for each example in a fixed order, which gives a confidence interval. It is called now, for
                later bases, and for the last one, in evaluation mode and without gradients. All ranks call it, and
                the first one's result counts.
            higher_is_better: True if that holds for all these metrics, or the names of those for which it does.
            every: The rounds between two calls. By default, enough to keep them below 2 % of the loop's time.

        Raises:
            TypeError: `evaluate` returns no dict.
            ValueError: `every` is less than 1.
        """
        if every is not None and every < 1:
            raise ValueError(f"every is a number of rounds and must be at least 1, not {every}")

        def measure(model: nn.Module) -> Iterable[Measurement]:
            metrics = evaluate(model)
            return read_metrics(metrics, higher_is_better=higher_is_better) if self._ranks.is_first else ()

        self.add_evaluation(measure, every)
        self._run_new_evaluations()

    def add_evaluation(self, evaluate: Evaluation, every: int | None = None, *, is_recorded: bool = False) -> None:
        """Like `add_metrics`, for the built-in trainer, which also knows each score's data set and sample.

        The current base is scored after the next step, so that a new peer shows its loss and its speed first.
        """
        if self.is_finished:  # no node would take the scores
            return
        self._evaluations.add(evaluate, every, is_recorded=is_recorded)
        # A loop that waits for its bases may have no memory for setting its own weights aside.
        if self._training.waits:
            self._run_new_evaluations()

    def _run_new_evaluations(self) -> None:
        """Give new evaluations their first base. This must precede the node's messages, which may replace that base."""
        if self._evaluations.has_new:
            self._evaluations.run_new(self.base_round)
            self._pace.exclude_wait()

    def _evaluate_if_due(self) -> None:
        if not self.is_finished and self._evaluations.run_due(self.base_round):
            self._pace.exclude_wait()

    def of_base[T](self, look: Callable[[nn.Module], T]) -> T | None:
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
            SystemExit: The same after SIGTERM.
        """
        self._before_inner_step()
        self._is_in_step = True
        try:
            loss = self._inner_step(closure)
        finally:
            self._is_in_step = False
            self._lift_limits_between_steps()

        self._weight_checks.after_step()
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
        self._weight_checks.on_step_counted()
        if self._model.gradients is None or self._model.gradients.end_step():
            self._pace.count_step()
        if self._momentum_request is not None:
            self._momentum_request.on_step(self.param_groups)
        if self._first_batches is not None:
            self._first_batches.on_step()

        # The node may have sent `Stop` and ended during a long step. If it has ended otherwise, `poll` raises.
        with suppress(NetworkError):
            progress = self._pace.progress(self._round)
            if progress is not None:
                self._link.send(progress)
            if self._evaluations.has_new:
                self._link.send(Busy("the trainer scores the Shared Base, to compare later ones with it"))
        self._run_new_evaluations()

        while not self.is_finished:
            message = self._link.poll()
            if message is None:
                break
            self._handle_between_steps(message)
        self._hand_over_if_due()
        self._wait_if_ahead_of_budget()
        self._evaluate_if_due()

    def idle(self, seconds: float) -> bool:
        """Wait up to `seconds` for the node while your loop cannot train. Return False once the node has stopped.

        Earlier steps are still handed over when an update is due. If there are none, rounds continue without this peer.

        Raises:
            NetworkError: The node process has ended.
        """
        self._run_new_evaluations()
        message = self._link.wait(seconds)
        if message is not None:
            self._handle_between_steps(message)
        if self.steps:
            self._hand_over_if_due()
        self._pace.exclude_wait()
        return not self.is_finished

    def sit_out(self) -> None:
        """Make no more steps in this round, but hand the update over when other peers do, and load the next base.

        Raises:
            ModelError: Something else has changed the weights since the optimizer was created.
            NetworkError: The node process has ended.
        """
        self._weight_checks.check_first_step()
        self._run_new_evaluations()
        limit_s = self._pace.left_s() if self._is_update_awaited else None
        message = self._link.wait(limit_s)
        if message is not None:
            self._handle_between_steps(message)

        is_due = message is None or self._request is _UpdateRequest.NOW
        if not self.is_finished and self._is_update_awaited and is_due:
            self._hand_over()
        self._evaluate_if_due()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.inner.add_param_group(param_group)

    def restore_base(self) -> None:
        """Load the newest Shared Base into the model, discarding all changes since, also those to local parameters."""
        self._model.restore_base()
        if self._local_keeper is not None:
            self._local_keeper.revert()
        self._has_stepped_alone = False

    # --- handing over updates -----------------------------------------------------------------------------------------

    @property
    def _is_update_awaited(self) -> bool:
        return self._request is not _UpdateRequest.NONE

    def _hand_over_if_due(self) -> None:
        if self.is_finished or not self._is_update_awaited:
            return
        if self._request is _UpdateRequest.NOW or self._pace.is_due(self.least_tokens):
            self._hand_over_unless_short()

    @property
    def _is_update_short(self) -> bool:
        """Whether this round's update would have too few steps to hide the others in a secure sum."""
        return self._model.fragment_steps(self._round, self.steps) < self._account.min_steps

    def _hand_over_unless_short(self) -> None:
        """Hand over an update that is due, or tell the node that it comes once it has enough steps."""
        if not self._is_update_short:
            self._hand_over()
        elif not self._has_held_back:
            self._has_held_back = True
            self._link.send(HeldBack(self._round))

    def _wait_if_ahead_of_budget(self) -> None:
        """Wait for the next base, if further steps would spend privacy that later rounds need, or that none uses."""
        if not self._is_ahead_of_budget:
            return
        while self._is_ahead_of_budget:
            self._handle_between_steps(self._link.receive())
        self._pace.exclude_wait()

    @property
    def _is_ahead_of_budget(self) -> bool:
        is_private = self.receipt is not None
        is_training_ahead = not (self._training.waits or self._is_update_awaited or self.is_finished)
        if not (is_private and self._is_secure and is_training_ahead):
            return False
        # The noise is planned for `round_steps` in each round, and a secure sum fails without its members' updates.
        has_next_update = self._training.due == "steps" and self.steps >= self._training.round_steps
        return has_next_update or self._account.is_last_update

    def _hand_over(self) -> None:
        """Hand the update over, and then wait for the next base if the charter says so."""
        self._weight_checks.before_update()
        self._send_update()
        if self._training.waits:
            self._wait_for_node()

    def _send_update(self, tokens: int | None = None) -> None:
        """Give the node this round's update, which counts for `tokens`, or by default for the tokens of its steps."""
        fragment_steps = self._model.fragment_steps(self._round, self.steps)
        self._model.write_update(self._round, self.steps, waits=self._training.waits)
        receipt = None if self.receipt is None else self.receipt(self.steps)
        message = self._pace.describe_update(self._round, self.least_tokens, receipt)
        message = replace(message, fragment_steps=fragment_steps)
        if self._model.gradients is not None:
            message = replace(message, optimizer=self._model.gradients.settings)
        if self._momentum_request is not None:
            message = replace(message, wants_momentum=self._momentum_request.on_update(fragment_steps))
        if self._first_batches is not None:
            message = replace(message, first_batches=self._first_batches.checksum)
        if tokens is not None:
            message = replace(message, tokens=tokens)
        if message.steps:
            self._last_update = message
        self._request = _UpdateRequest.NONE
        self._run_tokens.handed_over = self._pace.tokens

        # The message passes the shared vector to the node, so every rank must have written its part by then.
        self._ranks.wait()
        if self.before_update is not None:
            self.before_update()
        if self.on_update is not None:
            self.on_update(self._round, self._shared.update_F, fragment_steps)
        self._link.send(message)
        self._sent_s = process_s()

        if self.handed_over is not None:
            self.handed_over()
        self._begin_next_update()

    def _begin_next_update(self) -> None:
        """Count steps, tokens and gradients from zero again."""
        self._pace.reset_counts()
        if self._model.gradients is not None:
            self._model.gradients.clear()

    # --- messages from the node ---------------------------------------------------------------------------------------

    def _wait_for_node(self) -> None:
        """Handle the node's messages until it sends a base, lets training continue without one, or stops."""
        while True:
            with self._pace.paused():  # in a resting run, this may take days
                message = self._link.receive()
            if isinstance(message, GoOn):
                self._model.inner_steps.resume()
                self._begin_next_update()
                return
            self._handle(message)
            if isinstance(message, Base | Stop):
                return

    def _handle_between_steps(self, message: FromNode) -> None:
        self._handle(message)
        if isinstance(message, Release):
            # Another base or the end usually follows at once, and should not have to wait for a long step.
            self._wait_for_node()

    def _handle(self, message: FromNode) -> None:
        match message:
            case Base():
                self._handle_base(message)
            case Release():  # the node no longer wants this round's update
                self._request = _UpdateRequest.NONE
                self._link.send(Released())
            case Finish(round_number) if self._is_update_awaited:  # the node wants that round's update now
                self._request = _UpdateRequest.NOW if round_number == self._round else _UpdateRequest.WHEN_DUE
            case Score(number, table):  # `table` locates a proposed base in the shared memory
                candidate = self._model.temporarily_load(self._shared.base(table))
                self._link.send(score_candidate(number, candidate, self.score_pieces_with, self.score_with))
            case Stop():
                self._model.base_N = self._shared.base(message.table)
                self._stop_at(message.round)
                self._warn_if_stopped_from_outside(message)
                if self._local_keeper is not None:
                    self._local_keeper.on_stop(message)
                if self._last_steps is not None:
                    self._last_steps.on_account(message.account)
                if message.wants_scores:
                    self._evaluations.answer_stop(message.round)
            case _:
                pass  # the message is outdated, because it crossed one of ours on the way

    def _handle_base(self, base: Base) -> None:
        """Load a new base and begin its round. Hand the update over at once if it is due already."""
        self._account = base.account
        if self._sent_s is not None:
            self._last_round_trip_s = process_s() - self._sent_s
            self._sent_s = None
            if self._last_update is not None:
                self._delay_share = self.steps / self._last_update.steps
            if self._momentum_request is not None:
                self._momentum_request.delay_steps = self.steps

        self._load_base(base)
        if base.round < self._round:
            self._evaluations.on_rollback()
        is_first_base = self._round == 0
        self._begin_round(base)
        if base.is_final:
            self._evaluated_round = base.round
            self._evaluations.run_for_last_record(base.round - 1)
            self.at_final_base()

        if self._last_steps is not None:  # the loop has ended, so `finish` decides about further updates
            self._last_steps.on_base(base)
        elif self._is_due_on_arrival(base, is_first_base=is_first_base):
            self._hand_over_unless_short()

    def _is_due_on_arrival(self, base: Base, *, is_first_base: bool) -> bool:
        """Return whether the update for a new base is due before the loop makes another step."""
        # The first base arrives in the constructor, where no loop can have scored a final model yet.
        is_unscored = base.is_final and is_first_base
        # Under differential privacy, an update without steps would mean that the privacy budget is spent.
        is_private = self.receipt is not None
        if base.seconds == 0.0 and not is_unscored and not is_private:
            return True
        return self.steps > 0 and self._pace.is_due(self.least_tokens)

    def _load_base(self, base: Base) -> None:
        """Load a new base into the model, and discard the optimizer's state and the newer steps if the node says so."""
        self._weight_checks.before_new_base()
        has_local_diverged = self._local_keeper is not None and self._local_keeper.on_base(base)
        if base.is_fresh or has_local_diverged:
            self.state.clear()
        for part in hookable_parts(self.inner):
            # L-BFGS would take the gradient's change across a new base for the effect of its own last step.
            if isinstance(part, torch.optim.LBFGS):
                part.state.clear()
        self._model.load_base(base, previous_round=self._round, steps=self.steps)
        self._weight_checks.after_new_base()

        # The first rank's next message lets the node free the previous base, so no rank may still be reading that.
        self._ranks.wait()
        has_surviving_steps = base.keeps_steps and self.steps > 0
        if not has_surviving_steps:
            self._begin_next_update()

    def _begin_round(self, base: Base) -> None:
        """Adopt the round's number, schedule and planned duration from a base."""
        if self._model.gradients is not None:
            self._model.gradients.on_base(base, warns=self._weight_checks.is_watching)
            base = replace(base, outer_step=None)  # it sets no limits on an inner optimizer
        self._round = base.round
        self._is_secure = base.is_secure
        self._has_held_back = False
        if base.waits is not None:
            self._training = replace(self._training, waits=base.waits)
        self.lr_decay = base.lr_decay
        self.outer_step = base.outer_step
        self.inner_lr = base.inner_lr or self._training.inner_lr
        if base.outer_step is not None:
            self.inner_lr *= base.outer_step.inner_lr_factor
        if not self._hooks:  # The built-in trainer may step its optimizer during the backward pass.
            self._apply_limits()

        self._run_tokens.on_base(base.round, base.tokens)
        self._pace.begin_round(base.seconds, base.since_s)
        self._request = _UpdateRequest.WHEN_DUE

    # --- ending -------------------------------------------------------------------------------------------------------

    def interrupt(self, exception: BaseException) -> None:
        """Note that a signal has asked the loop to end. A step after the peer has finished then raises `exception`."""
        self.is_interrupted = True
        self._interruption = exception

    def _warn_if_stopped_from_outside(self, stop: Stop) -> None:
        is_expected = stop.reason == LAST_ROUND or self.is_interrupted
        if not is_expected and self._weight_checks.is_watching and self._ranks.is_first:
            _log.warning("this peer's node was told to stop, so the loop is finished after round %d", stop.round)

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

        if self._uncounted_steps:  # the loop has stepped its optimizers directly since its last `count_step`
            self._pace.count_step()
        last_steps = LastSteps(self._model.fragments, self._pace.tokens, self._last_update, is_secure=is_secure)
        self._last_steps = last_steps
        if self._last_update is not None and not self._is_update_awaited:
            last_steps.note_sent(self._last_update.round)

        try:
            self._hand_over_last_steps(last_steps)
        except NetworkError as error:
            last_steps.note_failure(str(error))
        except KeyboardInterrupt:
            last_steps.note_failure(_INTERRUPTED)
            raise
        finally:
            has_node_stopped = self.is_finished
            if not has_node_stopped:
                self._stop_at(self._round - 1)
                with suppress(NetworkError):
                    self._link.send(Idle(is_idle=True))  # so that no round waits for this loop
            if self._ranks.is_first:
                last_steps.warn_if_lost(self.final_round)

        # The rest needs all ranks, so it must not follow an exception that may have reached only one.
        if self._local_keeper is not None and not has_node_stopped:
            self._local_keeper.on_end()
        if not has_node_stopped and not self._ranks.any(condition=self.is_interrupted):
            self._evaluations.run_all(self.final_round)

    def _hand_over_last_steps(self, last_steps: LastSteps) -> None:
        """Serve the node until no steps are left to hand over or to wait for, or until a wait has taken too long."""
        # A script's own signal handler may have left the run at any point.
        if self._ranks.any(condition=self._model.is_in_transition):
            last_steps.give_up(_CUT_OFF)
            return
        if self._weight_checks.are_weights_replaced():
            last_steps.give_up(f"{REPLACED}, so nothing more was handed in")

        round_wait = self._start_round_wait()
        while not self.is_finished:
            if self._ranks.any(condition=self.is_interrupted):
                last_steps.note_failure(_INTERRUPTED)
                return

            message = self._link.wait(0.0 if self._is_update_awaited else _POLL_S)
            if message is not None:
                self._handle(message)
            elif self._is_update_awaited:
                if not last_steps.needs_update(self._round, self._account):
                    return
                if self._is_update_short:
                    last_steps.give_up(TOO_SHORT)
                    return
                tokens = last_steps.take_update(self._round)
                round_wait = self._start_round_wait()
                self._send_update(tokens)
            elif self._ranks.broadcast(round_wait.is_over(process_s())):
                last_steps.note_failure(round_wait.timeout_cause)
                return
            elif self._ranks.is_first:
                round_wait.show_progress(process_s())

    def _start_round_wait(self) -> RoundWait:
        # If rounds are counted in steps or tokens, the other peers first have to finish theirs.
        others_s = 0.0 if self._training.due == "seconds" else self._pace.left_s()
        limit_s = others_s + self._account.round_limit_s + self._last_round_trip_s
        return RoundWait(self._round, process_s(), limit_s)

    def _stop_at(self, final_round: int) -> None:
        self._model.restore_base()
        self._has_stepped_alone = False
        self.is_finished = True
        self.final_round = final_round

    # --- watching a user's own loop -----------------------------------------------------------------------------------

    def watch_loop(self, run_id: str = "", momentum_request: MomentumRequest | None = None) -> None:
        """Start watching a user's loop, which may load weights, or step the inner optimizers directly."""
        self._momentum_request = momentum_request
        if self._ranks.is_first:
            self._first_batches = FirstBatches(self._model.module, run_id)
        stepped = (parameter for group in self.param_groups for parameter in group["params"])
        self._weight_checks.watch(stepped)
        for part in hookable_parts(self.inner):
            self._hooks.append(part.register_step_pre_hook(self._before_direct_step))
            self._hooks.append(part.register_step_post_hook(self._after_direct_step))
        self._lift_limits_between_steps()

    def release_loop(self) -> None:
        """Remove all hooks when the loop leaves the run, so that it can continue to train alone without warnings."""
        for hook in self._hooks:
            hook.remove()
        if self._first_batches is not None:
            self._first_batches.close()
        apply_outer_step_limits(self.param_groups, None)
        self._weight_checks.stop_watching()
        self._has_stepped_alone = True

    def _before_direct_step(self, part: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self._is_in_step:
            return
        self._before_inner_step()
        if self._model.gradients is not None and not self.is_finished:
            _, *closures = (*args, kwargs.get("closure"))  # the first argument is the optimizer itself
            self._model.gradients.intercept_step(part, has_closure=any(closures))

    def _after_direct_step(self, *_: object) -> None:
        if self._model.gradients is not None:
            self._model.gradients.restore_gradients()
        if self._is_in_step or not self._weight_checks.is_watching or self.is_finished:
            return
        self._lift_limits_between_steps()
        self._weight_checks.after_step()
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

        self._weight_checks.before_step()
        self._apply_limits()

    def _apply_limits(self) -> None:
        step = self.outer_step
        if self._momentum_request is not None:
            self._momentum_request.apply_limits(self.param_groups, step)
            return
        if step is not None:
            step = for_real_batch(step, self._training, self._pace.largest_step_tokens)
            step = for_real_delay(step, self._training, self._delay_share)
        apply_outer_step_limits(self.param_groups, step)

    def _lift_limits_between_steps(self) -> None:
        """Give a user's optimizers their own values back, if hooks will apply the limits again before the next step."""
        if self._hooks:
            apply_outer_step_limits(self.param_groups, None)

    def _warn_of_step_alone(self) -> None:
        if self.is_interrupted:
            raise self._interruption
        if not self._has_stepped_alone and self._ranks.is_first:
            _log.warning(
                "this peer has finished with round %d, so further steps are not shared, and leaving the run puts the "
                "Shared Base back into the model. End the loop when optimizer.is_finished. To train on alone, leave "
                "the run first",
                self.final_round,
            )
        self._has_stepped_alone = True
