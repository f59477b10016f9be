"""Inner steps outside the swarm, made as the built-in trainer makes them, to compare the Shared Base with."""

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import nn
from transformers import PreTrainedModel

from peers.demo.own_text import scored_text
from peers.models.loss import causal_loss
from peers.models.reading import Reading, Sampler
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import share_at
from swarm.charter.manifest import RateDecay, Training


class Practice:
    """A model that is trained outside the swarm."""

    def __init__(self, model: PreTrainedModel, training: Training, decay: RateDecay, sampler: Sampler) -> None:
        self.model = model
        self._training = training
        self._decay = decay
        self._inner = inner_optimizer(model, training)
        self._sampler = sampler
        model.train()

    def learn(self, round_number: int, steps: int) -> None:
        """Makes the first `steps` inner steps of a round."""
        training = self._training
        batches = self._sampler.batches(round_number)
        for step in range(steps):
            rate = training.inner_lr * share_at(training, self._decay, round_number, step)
            for group in self._inner.param_groups:
                group["lr"] = rate
            causal_loss(self.model, torch.from_numpy(next(batches))).backward()
            if training.recipe.max_grad_norm:
                nn.utils.clip_grad_norm_(self.model.parameters(), training.recipe.max_grad_norm)
            self._inner.step()
            self._inner.zero_grad()


def held_out_scores(
    model: PreTrainedModel, reading: Reading, held_out: Mapping[str, str], window: int
) -> dict[str, float]:
    """Bits per byte by language. Every model is scored on the same bytes.

    Args:
        held_out: language to file.
        window: tokens that a model sees together.
    """
    return {
        language: reading.scorer_of(scored_text(Path(path)), window)(model)
        for language, path in sorted(held_out.items())
    }
