"""The built-in trainer's loop under differential privacy (DP-SGD).

    while the budget allows one more step:  charge the account -> Poisson batch -> noisy gradient -> step
    afterwards:                             no more steps; the peer only follows the rounds

The *budget* is the policy's limit on epsilon. The *account* is a file that counts every private step that this peer has
made, from which the epsilon spent so far is computed.

No loss on the examples is reported, and the report of a step contains only the charter's numbers, which are the same
for every step. The duration of a step does depend on the drawn examples, and is not hidden.

The charter's optimizer sees only noisy gradients, so AdamW and Muon have the same guarantee. Its state is not kept for
a restart. Whole gradients are not clipped, since most of their norm is noise.

The run's replay corpus is open, so it is neither sampled with the examples nor charged. Its gradient is mixed into the
noisy one afterwards, which leaves the sample rate, the noise and the account exactly as they are without it.

A made-up example of full length shows whether a pass fits into memory, so that no real one decides that. If other
programs take memory later, the step is repeated on the same examples with activation checkpointing, and nothing about
that is reported.
"""

from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch

from peers.data.handover import ReadProgress, leave_remarks
from peers.data.masks import begins_document
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.replay import ReplayText
from peers.machine.accelerator import Device, cpu
from peers.machine.device import MemoryShortage, NoMemoryError, keep_within_free
from peers.models.loss import single_sequence_loss
from peers.privacy.account import ACCOUNT, Account, Charge, accountant_name, epsilon_of, require_opacus
from peers.privacy.examples import ExampleReader, Examples, PoissonSampler, Tokens, sample_rate
from peers.privacy.gradients import PerSample, noisy_mean
from peers.privacy.keystream import Keystream
from peers.training.accumulation import enable_activation_checkpointing, return_freed_between_layers
from peers.training.attempts import MemoryWaiter, attempt, clean_up, require, wait_for_autograd
from peers.training.context import TrainerContext
from peers.training.evaluation_data import EvaluationData
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import set_rate
from peers.training.private_replay_text import PrivateReplayText
from peers.training.sequence_scoring import Passes
from peers.training.shared_loss import CorpusLoss
from peers.training.state.files import remove_saved_state
from peers.training.updater import Updater
from swarm.charter.manifest import Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import ALONE
from swarm.errors import DataError, PolicyError, StateError
from swarm.node.training.messages import Busy
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import MAX_STEPS, Budget, Receipt, Spent, budget_of
from swarm.storage.restores import LostPrivacy
from swarm.vector.grid import Readable


def private_hyperparameters(training: Training, batch_size: int = 0) -> tuple[Training, str]:
    """Return the charter's training settings as far as they work on private gradients, and a phrase on what is off.

    Args:
        batch_size: The policy's number of examples in a step, or 0 for the charter's.
    """
    disabled: list[str] = []
    if training.recipe.max_grad_norm:
        disabled.append("clipping of whole gradients (each example's is clipped)")
    if training.router_loss:
        disabled.append("the routers' load balancing")
    description = "under differential privacy"
    if disabled:
        description += f", without {' and '.join(disabled)}"

    unclipped = msgspec.structs.replace(training.recipe, max_grad_norm=0.0)
    training = msgspec.structs.replace(training, recipe=unclipped, batch_size=batch_size or training.batch_size)
    return training, description


class PrivateSteps:
    """Computes private gradients for a model on its device, and charges each one to the privacy account."""

    def __init__(
        self,
        model: Any,
        examples: Examples,
        training: Training,
        budget: Budget,
        account: Account,
        device: Device | None = None,
        *,
        in_bf16: bool = False,
        replay: ReplayText | None = None,
        bos: int | None = None,
    ) -> None:
        """Check that the budget suits the examples, and prepare the sampler.

        Args:
            in_bf16: Whether passes use bf16. They never use fp16, whose loss scale would depend on the examples.
            bos: The token with which the model's sequences begin, for those of the replay corpus.

        Raises:
            DataError: There is nothing to train on.
            PolicyError: Delta is not below one over the number of examples, or the account counts in another unit.
        """
        require_opacus()
        if not len(examples):
            raise DataError("no text to train on: every file is empty")
        if budget.delta * len(examples) >= 1:
            raise PolicyError(
                f"the charter's delta ({budget.delta:g}) is not below 1 over the number of {budget.unit}s here: a "
                f"guarantee with it would allow to publish one of them. Train on fewer than {1 / budget.delta:,.0f} "
                f"{budget.unit}s, or begin a new run with a smaller delta (`tapestry found --privacy-delta X`)"
            )
        account.count_in(budget.unit)
        self._model = model
        self._training = training
        self._budget = budget
        self._account = account
        self._replay = replay
        self._bos = bos
        self._accountant = accountant_name()
        self._stream = Keystream()
        self._rate = sample_rate(len(examples), training.batch_size)
        self.mean_batch_size = self._rate * len(examples)
        """The average number of examples in a step. It is private, because it can reveal how many there are."""
        self._sampler = PoissonSampler(examples, self._rate, self._stream)
        self._device = device or cpu()
        autocast = torch.autocast(self._device.kind, torch.bfloat16, enabled=in_bf16, cache_enabled=False)
        self._per_sample = PerSample(model, autocast(single_sequence_loss(model)))
        self._shortage = MemoryShortage(self._device)
        self._fits = False
        """Whether the last pass has fitted into memory."""

    @property
    def uses_checkpointing(self) -> bool:
        """Whether activation checkpointing is on."""
        return getattr(self._model, "is_activation_checkpointing", False)

    @property
    def can_afford_one(self) -> bool:
        """Whether one more step stays within the budget."""
        return self._affords(1)

    @property
    def steps_left(self) -> int:
        """The number of steps that the budget still allows, at most `MAX_STEPS`."""
        # The index of the first unaffordable count in 1, 2, 3, ... equals the last affordable count.
        return bisect_left(range(1, MAX_STEPS + 1), True, key=lambda steps: not self._affords(steps))

    def _affords(self, steps: int) -> bool:
        return self._epsilon_after(steps) <= self._budget.epsilon

    def _epsilon_after(self, steps: int) -> float:
        charges = (*self._account.charges, Charge(self._budget.noise_multiplier, self._rate, steps))
        return epsilon_of(charges, self._budget.delta)

    def charge_lost(self, lost: LostPrivacy) -> int:
        """Charge the steps that a restored account lacks, and return their number. A second call charges none."""
        recorded_steps = max(0, lost.steps - self._account.steps)
        # The lost steps may have had less noise or fewer examples, and so have cost more than as many would now.
        steps_for_epsilon = bisect_left(range(MAX_STEPS), True, key=lambda n: self._epsilon_after(n) >= lost.epsilon)
        estimated_steps = lost.steps + lost.unrecorded_steps - self._account.steps
        # What is not on record counts only up to the end of the budget, which the lost trainer could not exceed either.
        count = max(recorded_steps, min(max(steps_for_epsilon, estimated_steps), self.steps_left))
        if count:
            self._account.charge(self._budget.noise_multiplier, self._rate, count)
        return count

    def rehearse(self) -> None:
        """Try a pass on a made-up example of the greatest length. That costs none of the budget.

        Raises:
            NoMemoryError: The pass does not fit.
            ModelError: The model keeps something of an example besides its gradient.
        """
        longest_T = np.zeros(self._training.sequence_length + 1, np.int64)
        self._fit(self._per_sample.require_stateless_passes)
        self._fit(lambda: self._per_sample.clipped_sum([longest_T], self._budget.max_grad_norm))

    def gradient(self) -> None:
        """Charge one step, then compute its private gradient and store it in the model's parameters.

        Raises:
            NoMemoryError: Not even one example fits. A step that was charged stays charged.
        """
        if self._shortage.has_eased():
            self._shortage.note()
            keep_within_free(self._device)
        self._model.zero_grad(set_to_none=True)
        if not self._fits:
            self.rehearse()

        replayed, replay_share = self._draw_replay()
        # The charge is on disk before any example is drawn, so a crash cannot leave a step uncounted.
        self._account.charge(self._budget.noise_multiplier, self._rate)
        batch = self._sampler.draw()

        def compute() -> None:
            gradient_N = noisy_mean(
                self._per_sample,
                batch,
                max_norm=self._budget.max_grad_norm,
                noise_multiplier=self._budget.noise_multiplier,
                expected_batch=self._training.batch_size,
                stream=self._stream,
            )
            gradient_N *= np.float32(1 - replay_share)
            if replayed:
                # Clipping protects nothing here. It gives a sequence of replay the weight of a private example.
                replay_sum_N = self._per_sample.clipped_sum(replayed, self._budget.max_grad_norm)
                gradient_N += replay_sum_N / np.float32(self._training.batch_size)
            self._per_sample.set_gradient(gradient_N)

        self._fit(compute)

    def _draw_replay(self) -> tuple[list[Tokens], float]:
        """Return a step's sequences of the replay corpus, and that corpus's share."""
        if self._replay is None:
            return [], 0.0
        sequences = self._replay.draw(self._training.batch_size)
        for sequence_T in sequences:
            if self._bos is not None and not begins_document(sequence_T[:1]).any():  # as in `after_bos`
                sequence_T[0] = self._bos
        return sequences, self._replay.share

    def _fit(self, work: Callable[[], object]) -> None:
        """Run `work`, and repeat it with activation checkpointing if memory runs out. Raises NoMemoryError."""
        self._fits = False
        while attempt(work, ALONE) is not None:
            wait_for_autograd(self._device)
            clean_up(self._model)
            self._shortage.note()
            if self.uses_checkpointing or not enable_activation_checkpointing(self._model):
                # Torch's own message is left out, because its sizes reveal something about the drawn examples.
                raise NoMemoryError("a private step", self._device, "even with one example at a time")
        self._fits = True

    def receipt(self, update_steps: int) -> Receipt:
        """Return the account's current figures, as the receipt for an update of `update_steps` steps."""
        budget = self._budget
        spent = Spent(
            unit=budget.unit,
            epsilon=epsilon_of(self._account.charges, budget.delta),
            delta=budget.delta,
            noise_multiplier=budget.noise_multiplier,
            max_grad_norm=budget.max_grad_norm,
            steps=self._account.steps,
            accountant=self._accountant,
        )
        return Receipt(spent, update_steps)


def train_privately(
    optimizer: SwarmOptimizer,
    steps: PrivateSteps,
    updater: Updater,
    waiter: MemoryWaiter,
    training: Training,
    at_base: Callable[[], None],
) -> None:
    """Make private steps until the node stops. Once the budget is spent, the peer only follows the rounds.

    Args:
        training: The charter's settings. Every step reports their batch as its tokens, whatever was drawn.
        at_base: Called for each new Shared Base, before its first step.

    Raises:
        NoMemoryError: A step does not fit, and no other program holds the memory.
    """

    def step_if_affordable() -> bool:
        if not steps.can_afford_one:
            return False
        updater.make_states()
        steps.gradient()
        set_rate(optimizer, training)
        updater.step()
        updater.pop_step_outcomes()  # only empties the list, since a noisy gradient is always finite
        return True

    optimizer.receipt = steps.receipt
    round_number = optimizer.round
    while not optimizer.is_finished:
        if optimizer.round != round_number:
            round_number = optimizer.round
            at_base()
        if waiter.retry_until_fits(step_if_affordable, optimizer.idle):
            waiter.has_stepped = True
            optimizer.report(tokens=training.batch_size * training.sequence_length, loss=float("nan"))
            optimizer.count_step()
        elif not optimizer.is_finished:
            optimizer.sit_out()


def train_on_examples(context: TrainerContext, rules: DpRules) -> Readable:
    """Train under differential privacy until the node stops, and return the Shared Base.

    Raises:
        PolicyError: The privacy unit does not fit the data or the account.
    """
    context.end.send(Busy("the trainer reads your examples"))
    reader = _make_reader(context)
    examples = reader.read(context.data.trained, rules.unit, context.data.never_trained)
    evaluation_data = EvaluationData(context)
    remove_saved_state(context.scratch)  # the states of plain training may reveal examples that are private now
    training, description = private_hyperparameters(context.charter.training, rules.batch_size)
    precision = "fp32" if context.frozen is None else context.frozen.precision

    model = context.model
    device = context.device
    _prepare_model(context)
    inner = inner_optimizer(model.train(), training, context.options.inner_state)
    updater = Updater(model, inner, training, device)

    budget = budget_of(rules, context.charter.privacy.delta)
    account = Account(context.scratch / ACCOUNT)
    in_bf16 = precision == "bf16"
    replay = context.replay
    steps = PrivateSteps(
        model, examples, training, budget, account, device, in_bf16=in_bf16, replay=replay, bos=context.reading.bos
    )
    plan = (
        f"differential privacy: a step draws about {steps.mean_batch_size:,.0f} of {len(examples):,} "
        f"{rules.unit}s, and epsilon {rules.epsilon:g} allows {steps.steps_left:,} more steps"
    )
    leave_remarks(context.scratch, [*reader.remarks.lines, *reader.tally.lines, plan])

    context.run_when_memory_allows(lambda: _rehearse_until_fits(context, updater, steps))
    if steps.uses_checkpointing:
        description += ", and activations are computed twice"
    context.report_set_up(precision, micro_batch=1, reason=description)

    optimizer = context.join(inner, context.charter.training)
    lost_steps = 0 if optimizer.restore is None else steps.charge_lost(optimizer.restore.privacy)
    if lost_steps:
        context.warn(f"after the restore, {lost_steps:,} lost steps are charged to the privacy budget again")
    passes = _scoring_passes(context, in_bf16=in_bf16)
    evaluation_data.add_to(optimizer, passes)
    replay_loss = CorpusLoss(context, optimizer, partial(PrivateReplayText, context, passes))

    def keep_replay_position() -> None:
        if replay is not None:
            with suppress(StateError):  # Fresh noise makes every update differ, even if some text is repeated.
                replay.keep()

    optimizer.before_update = keep_replay_position
    waiter = MemoryWaiter(device, context.ranks, context.warn_of_wait)
    train_privately(optimizer, steps, updater, waiter, context.charter.training, replay_loss.follow_changes)
    return optimizer.stored_base_N


def _scoring_passes(context: TrainerContext, *, in_bf16: bool) -> Passes:
    """Return the passes for evaluation data. They are as small as a private step's, whatever the examples are."""
    return Passes(
        sequence_length=context.charter.training.sequence_length,
        micro_batch=lambda: 1,
        autocast=lambda: torch.autocast(context.device.kind, torch.bfloat16, enabled=in_bf16, cache_enabled=False),
        ranks=context.ranks,
    )


def _make_reader(context: TrainerContext) -> ExampleReader:
    encoding = context.reading.encoding
    return ExampleReader(
        sequence_length=context.charter.training.sequence_length,
        tokenizer=context.reading.folder,
        encoding=encoding if isinstance(encoding, TokenizerEncoding) else None,
        scratch=context.scratch,
        progress=ReadProgress(context.scratch).report,
    )


def _prepare_model(context: TrainerContext) -> None:
    """Put the model on its device, waiting for memory if necessary, and turn on any planned checkpointing."""
    keep_within_free(context.device)
    context.run_when_memory_allows(lambda: _place_model(context))
    if context.frozen is not None and context.frozen.uses_checkpointing:
        enable_activation_checkpointing(context.model)
        if context.device.kind == "cpu":
            return_freed_between_layers(context.model)


def _place_model(context: TrainerContext) -> None:
    if context.frozen is None:
        require("the model", lambda: context.model.to(context.device.kind), context.device, context.ranks)
    else:
        context.frozen.place()


def _rehearse_until_fits(context: TrainerContext, updater: Updater, steps: PrivateSteps) -> None:
    """Try a step on made-up tokens. If it does not fit, quantise a LoRA run's frozen weights and try again.

    Real examples must not decide the format of the frozen weights, since it changes every example's gradient.
    """
    while True:
        _place_model(context)
        try:
            updater.make_states()
            steps.rehearse()
            return
        except NoMemoryError:
            if context.frozen is None or not context.frozen.step_down():
                raise
