"""Lets a Hugging Face `Trainer` take part in a run through a callback, and gives peft the model of an adapter run.

A Trainer needs only one more argument:

    Trainer(model=model, args=arguments, train_dataset=dataset, callbacks=[swarm.TapestryCallback(run)]).train()

In an adapter run, the model is built like this:

    model = get_peft_model(AutoModelForCausalLM.from_pretrained(frozen_folder(run)), lora_config(run))

The Trainer's own optimizer makes the inner steps, and the callback counts their tokens. When a round is due, the
callback hands the weights over and waits for the new Shared Base. When the peer is done, the callback stops the
Trainer. If the Trainer ends first, the callback hands over its last steps. Either way, the model then holds the Shared
Base.

In a run that averages gradients, the Trainer's optimizer moves no weight itself, because its gradients are taken from
it just before its step (`swarm.diloco.gradients`).
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from peers.models.lora import adapter
from peers.models.lora.frozen_search import FrozenSearch
from peers.models.lora.frozen_sources import frozen_of
from peers.training.learning_rate import scheduled_rate
from swarm.charter.manifest import SecureSum
from swarm.charter.model import Model
from swarm.corpora import mailbox
from swarm.diloco.fresh_batches import FreshBatches
from swarm.diloco.handle import Swarm, log_note
from swarm.diloco.library import join
from swarm.diloco.local_parameters import read_patterns
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.token_counter import TokenCounter
from swarm.errors import UsageError
from swarm.sandbox.start import SCRATCH_NAME

if TYPE_CHECKING:
    from peft import LoraConfig

_log = logging.getLogger("tapestry")
_TRL_REFERENCE = "ref"
"""The name of the frozen copy that trl makes of an adapter which it is given."""
_FACTOR_KEY = "run_rate_factor"
"""The key under which a parameter group notes the factor on its rate. Checkpoints save it together with the rate."""


def lora_config(run: Swarm) -> "LoraConfig":
    """Return the charter's adapter as a config for `get_peft_model`. Raises UsageError in a run without one."""
    return adapter.lora_config(_require_adapter_model(run).adapter)


def frozen_folder(run: Swarm) -> Path:
    """Wait for the run's frozen weights, and return their verified folder. Every rank calls this, before `run.wrap`.

    They come from this machine's caches, from the hub or from other peers. The tokenizer is in `run.model_files()`.

    Raises:
        UsageError: The run has no adapter.
        NetworkError: The node process has ended.
        StateError: The disk refuses, or is too small.
    """
    model = _require_adapter_model(run)
    # If a peer has started this script, that peer does the searching.
    search = FrozenSearch(run.state, model, None, needs_frozen=True) if run.has_own_node else None

    def has_arrived() -> bool:
        if search is not None:
            for note in search.take_notes():
                log_note(note)
        return mailbox.has_frozen(run.state / SCRATCH_NAME)

    try:
        run.wait_until(has_arrived)
    finally:
        if search is not None:
            search.end()
    return frozen_of(run.state, model)


def _require_adapter_model(run: Swarm) -> Model:
    if not run.charter.model.is_adapter:
        raise UsageError("this run has no adapter and no frozen weights: its founder did not give --lora")
    return run.charter.model


class TapestryCallback(TrainerCallback):
    """Takes a Trainer's model through the rounds of a run. When `train` returns, the model holds the Shared Base.

    The Trainer's own learning rate is multiplied by the run's warm-up and decay, and changes in proportion when members
    amend the run's rate. Under secure aggregation, a restarted Trainer does not train on its earlier batches again.
    """

    def __init__(self, run: Swarm | None = None, *, local: Iterable[str] = (), outer_momentum: bool = True) -> None:
        """Create the callback. It joins the run only when training begins.

        Args:
            run: This script's connection to a run, which is closed when training ends. By default it is
                `swarm.join()`, which connects to the peer of `tapestry join --trainer`.
            local: Patterns for the parameters that stay on this machine, as for `run.wrap`.
            outer_momentum: Whether the Trainer asks for outer momentum, as for `run.wrap`.
        """
        self._run = run
        self._outer_momentum = outer_momentum
        self._local = read_patterns(local)
        self._optimizer: SwarmOptimizer | None = None
        self._metrics: list[Callable[[SwarmOptimizer], None]] = []
        """Each adds some metrics to the optimizer, which exists only once training begins."""
        self._counter: TokenCounter | None = None
        """Counts tokens if the Trainer does not."""
        self._fresh_batches: FreshBatches | None = None
        """Recognises repeated batches. It exists only under secure aggregation."""
        self._tokens_seen = 0
        self._keeps_total = True
        """Whether the callback adds to `num_input_tokens_seen`. trl's Trainer for GRPO does so itself."""
        self._loss = float("nan")
        self._last_rate: float | None = None

    @property
    def final_round(self) -> int:
        """The number of rounds that the Shared Base in the model has been through, once training has ended."""
        return 0 if self._optimizer is None else self._optimizer.final_round

    def add_metrics(
        self,
        evaluate: Callable[[torch.nn.Module], Mapping[str, Any]],
        *,
        higher_is_better: bool | Collection[str] = False,
        every: int | None = None,
    ) -> None:
        """Follow your own metrics of the Shared Base, as `SwarmOptimizer.add_metrics` does. Call it before `train`."""
        self._metrics.append(
            lambda optimizer: optimizer.add_metrics(evaluate, higher_is_better=higher_is_better, every=every)
        )

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Join the run, and load the Shared Base into the model.

        Raises:
            UsageError: The Trainer has more than one process, or the run cannot make its optimizer's step.
            NetworkError: The node process has ended, for example because this model is not the charter's.
            ModelError: The model's adapter or frozen weights are not the charter's.
        """
        if args.world_size > 1:
            raise UsageError(f"a peer's trainer is one process, and this Trainer has {args.world_size}")
        if self._run is None:
            self._run = join()
        run = self._run

        model: torch.nn.Module = kwargs["model"]
        optimizer = run.wrap(model, kwargs["optimizer"], local=self._local, outer_momentum=self._outer_momentum)
        self._optimizer = optimizer
        if optimizer.is_finished:
            _log.warning("this peer has already finished with round %d: nothing is left to train", self.final_round)
            optimizer.release_loop()  # or it would warn of the one step that a Trainer makes in any case
        if _TRL_REFERENCE in getattr(model, "peft_config", ()):
            _log.warning(
                "trl has copied this peer's own adapter as its reference, before the Shared Base was loaded, so peers "
                "may train against different references. Give trl the frozen model and peft_config=lora_config(run)"
            )

        for add_to in self._metrics:
            add_to(optimizer)

        self._tokens_seen = int(state.num_input_tokens_seen)
        if args.include_num_input_tokens_seen == "no":
            self._counter = TokenCounter(model)
        if isinstance(run.charter.aggregation, SecureSum):
            fresh_batches = FreshBatches(kwargs["train_dataloader"], run.state / SCRATCH_NAME, state.global_step)
            optimizer.before_update = lambda: fresh_batches.save_position(state.global_step)
            self._fresh_batches = fresh_batches
        self._prepare_next_step(control)

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Drop the gradients of a step that must not count. A Trainer makes one step even if it is stopped at once."""
        if self._must_discard(state.global_step + 1):
            kwargs["model"].zero_grad(set_to_none=True)

    def on_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Give the scheduler its own rate back, because some compute the next rate from the last."""
        self._last_rate = self._swarm_optimizer.param_groups[0].get("lr")
        self._scale_rates(1.0)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Count the step, and take part in a round if one is due."""
        optimizer = self._swarm_optimizer
        tokens = self._take_tokens(state)
        if not self._must_discard(state.global_step):
            optimizer.report(tokens=tokens, loss=self._loss)
            optimizer.count_step()
        elif not optimizer.is_finished:
            optimizer.idle(0.0)

        if control.should_training_stop:
            self._finish()  # before the Trainer evaluates and saves for the last time
        self._prepare_next_step(control)

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Remember the loss that the Trainer logs (`logging_steps`), and correct the rate that it logs."""
        logs: dict[str, Any] = kwargs.get("logs") or {}
        self._loss = float(logs.get("loss", self._loss))
        if "learning_rate" in logs and self._last_rate is not None:
            rate = float(self._last_rate)
            logs["learning_rate"] = rate
            state.log_history[-1]["learning_rate"] = rate

        # After an early stop, the summary is the last event before `load_best_model_at_end` replaces the steps.
        if "train_loss" in logs:
            self._finish()

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leave the run with the Shared Base in the model. The node saves its state first."""
        assert self._run is not None, "a Trainer begins before it ends"
        self._finish()
        if args.load_best_model_at_end and state.best_model_checkpoint is not None:
            _log.warning(
                "load_best_model_at_end is overruled: the model holds the Shared Base of round %d. This peer's best "
                "checkpoint is in %s",
                self.final_round,
                state.best_model_checkpoint,
            )
            self._swarm_optimizer.restore_base()

        self._scale_rates(1.0)
        if self._counter is not None:
            self._counter.close()
        self._run.close()

    @property
    def _swarm_optimizer(self) -> SwarmOptimizer:
        assert self._optimizer is not None, "a Trainer begins before it steps"
        return self._optimizer

    def _take_tokens(self, state: TrainerState) -> int:
        """Return the tokens of the step that was just made, and keep the Trainer's total up to date."""
        tokens = int(state.num_input_tokens_seen) - self._tokens_seen
        if self._counter is not None:
            if tokens != 0:  # the Trainer has added to the total itself
                self._keeps_total = False
            tokens = self._counter.take()
            if self._keeps_total:
                state.num_input_tokens_seen += tokens
        self._tokens_seen = int(state.num_input_tokens_seen)
        return tokens

    def _must_discard(self, step: int) -> bool:
        """Return whether a step must not count, because it repeats a batch or the peer has finished."""
        is_repeat = self._fresh_batches is not None and self._fresh_batches.is_repeat(step)
        return is_repeat or self._swarm_optimizer.is_finished

    def _finish(self) -> None:
        self._swarm_optimizer.finish(is_secure=self._fresh_batches is not None)

    def _prepare_next_step(self, control: TrainerControl) -> None:
        """Set the rate of the next step, or stop the Trainer once the peer is done."""
        optimizer = self._swarm_optimizer
        if optimizer.is_finished:
            control.should_training_stop = True
            return
        training = optimizer.training
        self._scale_rates(scheduled_rate(optimizer, training) / training.inner_lr)

    def _scale_rates(self, factor: float) -> None:
        """Set each group's rate to `factor` times the Trainer's own, replacing any earlier factor."""
        for group in self._swarm_optimizer.param_groups:
            if group.get("lr") is not None:  # Adafactor may choose its rate itself
                group["lr"] = group["lr"] / group.get(_FACTOR_KEY, 1.0) * factor
                group[_FACTOR_KEY] = factor
