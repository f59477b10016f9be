"""Lets a Hugging Face `Trainer` take part in a run, by a callback; and gives peft the model of an adapter run.

    model = get_peft_model(AutoModelForCausalLM.from_pretrained(frozen_folder(run)), lora_config(run))

Run a Trainer's script under `tapestry peer --trainer`:

    from peers.hugging_face import TapestryCallback

    Trainer(model=model, args=arguments, train_dataset=dataset, callbacks=[TapestryCallback()]).train()

The Trainer's own optimizer makes the inner steps, and the callback counts their tokens. When a round is due, the
callback hands the weights over and waits for the new Shared Base. When the peer is done, the callback stops the
Trainer, whose model then holds the Shared Base.

The callback is for runs that average weights (`diloco`). In `gradient` mode no trainer may step alone: give the Trainer
`optimizers=(run.wrap(model, optimizer), None)` there.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from peers.models.lora import adapter
from peers.models.lora.frozen_sources import FrozenSearch, frozen_of
from swarm.charter.model import Model
from swarm.corpora import mailbox
from swarm.diloco.handle import Swarm, log_note
from swarm.diloco.hyperparameters import follow_outer_step
from swarm.diloco.library import join
from swarm.errors import UsageError
from swarm.sandbox.start import SCRATCH_NAME

if TYPE_CHECKING:
    from peft import LoraConfig

    from swarm.diloco.optimizer import SwarmOptimizer


def lora_config(run: Swarm) -> "LoraConfig":
    """The charter's adapter, for `get_peft_model`. Raises UsageError in a run without one."""
    return adapter.lora_config(_adapted(run).adapter)


def frozen_folder(run: Swarm) -> Path:
    """Waits for the run's frozen weights, and returns their verified folder. Every rank calls this, before `run.wrap`.

    They come from this machine's caches, from the hub or from other peers. The tokenizer is in `run.model_files()`.

    Raises:
        UsageError: the run has no adapter.
        NetworkError: the node process has ended.
        StateError: the disk refuses, or is too small.
    """
    model = _adapted(run)
    # A peer searches for the script that it has started.
    search = FrozenSearch(run.state, model, None, needs_frozen=True) if run.has_own_node else None

    def is_here() -> bool:
        for note in search.news() if search else ():
            log_note(note)
        return mailbox.has_frozen(run.state / SCRATCH_NAME)

    try:
        run.wait_until(is_here)
    finally:
        if search is not None:
            search.end()
    return frozen_of(run.state, model)


def _adapted(run: Swarm) -> Model:
    if not run.charter.model.is_adapter:
        raise UsageError("this run has no adapter and no frozen weights: its founder did not give --lora")
    return run.charter.model


class TapestryCallback(TrainerCallback):
    """Takes a Trainer's model through the rounds of a run."""

    def __init__(self, run: Swarm | None = None) -> None:
        """
        Args:
            run: this script's place in a run, left when training ends. By default `swarm.join()`, which takes the place
                that `tapestry peer --trainer` has kept.
        """
        self._run = run
        self._rounds: SwarmOptimizer | None = None
        self._tokens_seen = 0
        self._loss = float("nan")

    @property
    def final_round(self) -> int:
        """Rounds that the Shared Base in the model has been through, once training has ended."""
        return 0 if self._rounds is None else self._rounds.final_round

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Joins, and puts the Shared Base into the model.

        Raises:
            UsageError: the run averages gradients, or the Trainer has more than one process.
            NetworkError: the node process has ended, for example because this model is not the charter's.
            ModelError: the model's adapter or frozen weights are not the charter's.
        """
        if args.world_size > 1:
            raise UsageError(f"a peer's trainer is one process, and this Trainer has {args.world_size}")
        if args.include_num_input_tokens_seen == "no":
            args.include_num_input_tokens_seen = "all"  # rounds and weights by tokens need the count
        self._run = self._run or join()
        if self._run.charter.training.mode == "gradient":
            raise UsageError(
                "this run averages gradients, which no callback can: give the Trainer "
                "optimizers=(run.wrap(model, optimizer), None) instead"
            )
        model: torch.nn.Module = kwargs["model"]
        self._tokens_seen = int(state.num_input_tokens_seen)
        self._rounds = self._run.wrap(model, _Stepped(model))
        if self._rounds.is_finished:
            control.should_training_stop = True

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Remembers the loss that the Trainer logs (`logging_steps`): callbacks see no other."""
        self._loss = float((kwargs.get("logs") or {}).get("loss", self._loss))

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Counts the step, and takes part in a round if one is due."""
        assert self._rounds is not None, "a Trainer begins before it steps"
        seen = int(state.num_input_tokens_seen)
        self._rounds.report(tokens=seen - self._tokens_seen, loss=self._loss)
        self._tokens_seen = seen
        self._rounds.step()
        if (inner := kwargs.get("optimizer")) is not None:
            follow_outer_step(inner.param_groups, self._rounds.outer_step)
        if self._rounds.is_finished:
            control.should_training_stop = True

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leaves the run; the node saves its state first."""
        if self._run is not None:
            self._run.close()


class _Stepped(torch.optim.Optimizer):
    """Stands in for the inner optimizer, whose step the Trainer has already made."""

    def __init__(self, model: torch.nn.Module) -> None:
        super().__init__([{"params": list(model.parameters())}], {})

    def step(self, closure: Callable[[], float] | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Does nothing."""
