"""The built-in trainer's inner steps under differential privacy: charge, draw, clip, add noise, step; repeat.

    while the budget affords one more:  charge the account (on disk) -> Poisson batch -> noisy gradient -> step
    afterwards:                         no more steps; the peer only follows the rounds

No loss is computed, and reports of a step contain only the charter's numbers, which are the same for every step. The
duration of a step does depend on the drawn records: that is not hidden.

The charter's optimizer sees only noisy gradients, so AdamW and Muon have the same guarantee. Its state is not kept for
a restart. Whole gradients are not clipped, since most of their norm is noise.

A made-up record of full length shows whether a pass fits into memory, so that no real one decides that. If other
programs take memory later, the step is repeated on the same records, with activations computed twice. No report tells
of that.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import torch

from peers.data.handover import ReadProgress, leave_remarks
from peers.data.shards.encoding import TokenizerEncoding
from peers.machine.accelerator import Device, cpu
from peers.machine.device import NoMemoryError, Shortage, keep_within_free
from peers.models.loss import loss_of_one
from peers.privacy.account import ACCOUNT, Account, Charge, accountant_name, epsilon_of, require_opacus
from peers.privacy.examples import ExampleReader, Examples, PoissonSampler, sample_rate
from peers.privacy.gradients import PerSample, noisy_mean
from peers.privacy.keystream import Keystream
from peers.training.accumulation import enable_activation_checkpointing, return_freed_between_layers
from peers.training.attempts import MemoryWaiter, attempt, clean_up, require
from peers.training.context import TrainerContext
from peers.training.inner_optimizer import Updater, inner_optimizer
from peers.training.learning_rate import set_rate
from peers.training.state.files import remove_saved_state
from swarm.charter.manifest import Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import ALONE
from swarm.errors import DataError, PolicyError
from swarm.node.training.messages import Busy
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import MAX_STEPS, Budget, Receipt, Spent, budget_of
from swarm.vector.grid import Readable


def private_hyperparameters(training: Training, batch_size: int = 0) -> tuple[Training, str]:
    """The charter's inner steps as far as they work on private gradients, and the missing parts in words.

    Args:
        batch_size: the policy's records a step; 0 for the charter's.
    """
    recipe = training.recipe
    off: list[str] = []
    if recipe.max_grad_norm:
        off.append("clipping of whole gradients (each record's is clipped)")
    if training.router_loss:
        off.append("the routers' load balancing")
    recipe = msgspec.structs.replace(recipe, max_grad_norm=0.0)
    told = f", without {' and '.join(off)}" if off else ""
    training = msgspec.structs.replace(training, recipe=recipe, batch_size=batch_size or training.batch_size)
    return training, f"under differential privacy{told}"


class PrivateSteps:
    """One run's private steps on one model, which is on its device."""

    def __init__(
        self,
        model: Any,
        records: Examples,
        training: Training,
        budget: Budget,
        account: Account,
        device: Device | None = None,
        *,
        in_bf16: bool = False,
    ) -> None:
        """
        Args:
            in_bf16: whether passes take bf16. None takes fp16, whose loss scale would follow the records.

        Raises:
            DataError: there is nothing to train on.
            PolicyError: delta is not below one over the number of records, or the account is in another unit.
        """
        require_opacus()
        if not len(records):
            raise DataError("no text to train on: every file is empty")
        if budget.delta * len(records) >= 1:
            raise PolicyError(
                f"the charter's delta ({budget.delta:g}) is not below 1 over the number of {budget.unit}s here: a "
                "guarantee with it would allow to publish one of them"
            )
        account.count_in(budget.unit)
        self._model = model
        self._training = training
        self._budget = budget
        self._account = account
        self._accountant = accountant_name()
        self._stream = Keystream()
        self._rate = sample_rate(len(records), training.batch_size)
        self.drawn = self._rate * len(records)
        """Records in a step, on average. It tells their number, so it is private."""
        self._sampler = PoissonSampler(records, self._rate, self._stream)
        self._device = device or cpu()
        autocast = torch.autocast(self._device.kind, torch.bfloat16, enabled=in_bf16, cache_enabled=False)
        self._per_sample = PerSample(model, autocast(loss_of_one(model)))
        self._shortage = Shortage(self._device)
        self._fits = False
        """Whether the last pass has fitted into memory."""

    @property
    def computes_twice(self) -> bool:
        """Whether activations are computed twice instead of kept."""
        return getattr(self._model, "is_activation_checkpointing", False)

    @property
    def can_afford_one(self) -> bool:
        """Whether one more step stays within the budget."""
        return self._affords(1)

    @property
    def steps_left(self) -> int:
        """The steps that the budget still allows; at most `MAX_STEPS`."""
        return bisect_left(range(1, MAX_STEPS + 1), True, key=lambda steps: not self._affords(steps))

    def _affords(self, steps: int) -> bool:
        charges = (*self._account.charges, Charge(self._budget.noise_multiplier, self._rate, steps))
        return epsilon_of(charges, self._budget.delta) <= self._budget.epsilon

    def rehearse(self) -> None:
        """Tries the longest possible record, with made-up tokens. That costs none of the budget.

        Raises:
            NoMemoryError: it does not fit.
            ModelError: the model keeps something of a record besides its gradient.
        """
        longest_T = np.zeros(self._training.sequence_length + 1, np.int64)
        self._fit(self._per_sample.require_no_memory_of_records)
        self._fit(lambda: self._per_sample.clipped_sum([longest_T], self._budget.max_grad_norm))

    def gradient(self) -> None:
        """Makes the next private gradient and stores it in the model's parameters. The step is charged first.

        Raises:
            NoMemoryError: not even one record fits. A step that was charged stays charged.
        """
        if self._shortage.has_eased():
            self._shortage.note()
            keep_within_free(self._device)
        self._model.zero_grad(set_to_none=True)
        if not self._fits:
            self.rehearse()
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
            self._per_sample.set_gradient(gradient_N)

        self._fit(compute)

    def _fit(self, work: Callable[[], object]) -> None:
        self._fits = False
        while attempt(work, ALONE):
            clean_up(self._model)
            self._shortage.note()
            if self.computes_twice or not enable_activation_checkpointing(self._model):
                # without torch's words, whose sizes tell of the drawn records
                raise NoMemoryError("a private step", self._device, "even with one record at a time")
        self._fits = True

    def receipt(self, update_steps: int) -> Receipt:
        """The account's present figures, for an update of so many steps."""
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
    optimizer: SwarmOptimizer, steps: PrivateSteps, updater: Updater, waiting: MemoryWaiter, training: Training
) -> None:
    """Trains until the node stops. Once the budget is spent, the peer only follows the rounds.

    Args:
        training: the charter's. Every step reports its batch as tokens, whatever was drawn.

    Raises:
        NoMemoryError: a step does not fit, and no other program holds the memory.
    """

    def make_step() -> bool:
        if not steps.can_afford_one:
            return False
        updater.make_states()
        steps.gradient()
        set_rate(optimizer, training)
        updater.step()
        updater.were_made()  # a noisy gradient is always finite
        return True

    optimizer.receipt = steps.receipt
    while not optimizer.is_finished:
        if waiting.retry_until_fits(make_step, optimizer.idle):
            waiting.has_stepped = True
            optimizer.report(tokens=training.batch_size * training.sequence_length, loss=float("nan"))
            optimizer.count_step()
        elif not optimizer.is_finished:
            optimizer.sit_out()


def train_on_examples(run: TrainerContext, rules: DpRules) -> Readable:
    """Trains until the node stops, and returns the Shared Base. Raises PolicyError if the unit does not fit."""
    model, frozen, device, ranks = run.model, run.frozen, run.device, run.ranks
    run.end.send(Busy("the trainer reads your records"))
    reader = ExampleReader(
        sequence_length=run.charter.training.sequence_length,
        tokenizer=run.reading.folder,
        words=encoding if isinstance(encoding := run.reading.encoding, TokenizerEncoding) else None,
        scratch=run.scratch,
        progress=ReadProgress(run.scratch).report,
    )
    records = reader.read(run.data.trained, rules.unit, run.data.held_out)
    remove_saved_state(run.scratch)  # states of plain training may hold records that are private now
    training, told = private_hyperparameters(run.charter.training, rules.batch_size)
    precision = "fp32" if frozen is None else frozen.precision

    def place() -> None:
        require("the model", lambda: model.to(device.kind), device, ranks) if frozen is None else frozen.place()

    def rehearse() -> None:
        place()
        try:
            updater.make_states()
            steps.rehearse()
            return
        except NoMemoryError:
            # Only made-up tokens may decide the form: it changes the gradients of all records.
            if frozen is None or not frozen.step_down():
                raise
        rehearse()

    keep_within_free(device)
    run.run_when_memory_allows(place)
    if frozen is not None and frozen.computes_twice:
        enable_activation_checkpointing(model)
        if device.kind == "cpu":
            return_freed_between_layers(model)
    inner = inner_optimizer(model.train(), training, run.options.inner_state)
    updater = Updater(model, inner, training, device)
    budget, account = budget_of(rules, run.charter.privacy.delta), Account(run.scratch / ACCOUNT)
    steps = PrivateSteps(model, records, training, budget, account, device, in_bf16=precision == "bf16")
    plan = (
        f"differential privacy: a step draws about {steps.drawn:,.0f} of {len(records):,} "
        f"{rules.unit}s, and epsilon {rules.epsilon:g} allows {steps.steps_left:,} more steps"
    )
    leave_remarks(run.scratch, [*reader.remarks.lines, *reader.tally.lines, plan])
    run.run_when_memory_allows(rehearse)
    run.report_set_up(precision, 1, told + (", and activations are computed twice" if steps.computes_twice else ""))
    optimizer = run.join(inner, run.charter.training)
    train_privately(optimizer, steps, updater, MemoryWaiter(device, ranks, run.warn_of_wait), run.charter.training)
    return optimizer.stored_base_N
