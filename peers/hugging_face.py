"""Lets a Hugging Face `Trainer` take part in a run, by a callback. Run the script under `tapestry peer --trainer`.

    from peers.hugging_face import TapestryCallback

    Trainer(model=model, args=arguments, train_dataset=dataset, callbacks=[TapestryCallback()]).train()

The Trainer's own optimizer makes the inner steps, and the callback counts their tokens. When a round is due, the
callback hands the weights over and waits for the new Shared Base. When the peer is done, the callback stops the
Trainer, whose model then holds the Shared Base.

The callback is for runs that average weights (`diloco`). In `gradient` mode no trainer may step alone: give the Trainer
`optimizers=(run.wrap(model, optimizer), None)` there.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

import swarm
from swarm.errors import UsageError

if TYPE_CHECKING:
    from swarm.diloco.optimizer import SwarmOptimizer


class TapestryCallback(TrainerCallback):
    """Takes a Trainer's model through the rounds of a run."""

    def __init__(self, run: "swarm.Swarm | None" = None) -> None:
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
        """
        if args.world_size > 1:
            raise UsageError(f"a peer's trainer is one process, and this Trainer has {args.world_size}")
        if args.include_num_input_tokens_seen == "no":
            args.include_num_input_tokens_seen = "all"  # rounds and weights by tokens need the count
        self._run = self._run or swarm.join()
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
