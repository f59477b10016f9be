"""Trains one adapter by members in turn, or on their pooled text. One process, float32, no quantisation, no delay.

Shapes: B conversations of up to L tokens; T tokens of answers.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.models.lora.adapter import add_adapter, targets_in
from peers.models.lora.options import Lora
from peers.models.weights import load_model
from peers.training.learning_rate import share_at
from swarm.charter.manifest import Nesterov, RateDecay, Training
from swarm.charter.model import Adapter
from tests.lab.factors.merges import Factors, mean_of_factors, mean_of_products, nearest_to_products

Example = tuple[list[int], int]
"""A conversation's tokens, and the index of the first token of its answer."""
Merge = Literal["factors", "frozen_a", "svd", "exact"]
"""`frozen_a` trains B alone (FFA-LoRA, arXiv 2403.12313). `exact` adds to the frozen weights what the mean of factors
misses (FedEx-LoRA, arXiv 2410.09432)."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    training: Training
    """A batch has `batch_size` conversations."""
    decay: RateDecay
    rounds: int
    outer: Nesterov
    merge: Merge = "factors"


def adapted_model(folder: Path, lora: Lora) -> Any:
    model = load_model(folder)
    add_adapter(model, Adapter(rank=lora.rank, alpha=lora.alpha, targets=targets_in(model)), lora.seed)
    return model


def train(model: Any, texts: Sequence[Sequence[Example]], plan: Plan, seed: int) -> float:
    """Leaves the shared adapter in the model.

    Returns the error of the mean of factors as a share of a round's change of the products, in the mean over rounds.
    """
    layers = [module for module in model.modules() if hasattr(module, "lora_A")]
    own = [Factors(layer.lora_A["default"].weight, layer.lora_B["default"].weight) for layer in layers]
    for factors in own:
        factors.a_RI.requires_grad_(plan.merge != "frozen_a")
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    recipe = plan.training.recipe
    decay = plan.training.inner_weight_decay
    betas = (recipe.beta1, recipe.beta2)
    inners = [torch.optim.AdamW(trained, betas=betas, weight_decay=decay, fused=True) for _ in texts]
    draws = [_shuffled(text, seed) for text in texts]
    base = _copy(own)
    errors = []
    momentum = plan.outer.momentum
    outer = torch.optim.SGD(_flat(base), plan.outer.lr, momentum, nesterov=momentum > 0)
    for round_number in range(1, plan.rounds + 1):
        ends = []
        for inner, drawn in zip(inners, draws, strict=True):
            _load(base, own)
            for step in range(plan.training.inner_steps):
                share = share_at(plan.training, plan.decay, round_number, step)
                inner.param_groups[0]["lr"] = plan.training.inner_lr * share
                inner.zero_grad()
                _losses(model, list(islice(drawn, plan.training.batch_size))).mean().backward()
                nn.utils.clip_grad_norm_(trained, recipe.max_grad_norm)
                inner.step()
            ends.append(_copy(own))
        missed = 0.0
        moved = 0.0
        for layer, before, members in zip(layers, base, map(list, zip(*ends, strict=True)), strict=True):
            mean = mean_of_factors(members)
            wanted_OI = mean_of_products(members)
            missed += float((wanted_OI - mean.product_OI).square().sum())
            moved += float((wanted_OI - before.product_OI).square().sum())
            if plan.merge == "exact":
                layer.get_base_layer().weight.data += layer.scaling["default"] * (wanted_OI - mean.product_OI)
            for old, new in zip(before, nearest_to_products(members) if plan.merge == "svd" else mean, strict=True):
                old.grad = old - new
        errors.append((missed / moved) ** 0.5)
        outer.step()
    _load(base, own)
    return sum(errors) / len(errors)


@torch.no_grad()
def score(model: Any, held_out: Sequence[Example]) -> float:
    """Return the held-out loss, in nats for each token of the answers."""
    ordered = sorted(held_out, key=lambda example: len(example[0]))
    return float(torch.cat([_losses(model, ordered[at : at + 8]) for at in range(0, len(ordered), 8)]).mean())


def _losses(model: Any, examples: Sequence[Example]) -> Tensor:
    """Return the loss of each answer token, [T]. Only these pass the head, which is most of a small model."""
    tokens_BL = nn.utils.rnn.pad_sequence([torch.tensor(tokens) for tokens, _ in examples], batch_first=True)
    places_L = torch.arange(1, tokens_BL.shape[1])
    is_target_BL = torch.stack([(places_L >= first) & (places_L < len(tokens)) for tokens, first in examples])
    hidden = model.get_decoder()(input_ids=tokens_BL[:, :-1], use_cache=False).last_hidden_state
    logits = model.get_output_embeddings()(hidden[is_target_BL])
    return functional.cross_entropy(logits, tokens_BL[:, 1:][is_target_BL], reduction="none")


def _shuffled(text: Sequence[Example], seed: int) -> Iterator[Example]:
    chance = random.Random(seed)
    while True:
        yield from chance.sample(text, len(text))


def _flat(adapter: list[Factors]) -> list[Tensor]:
    return [tensor for factors in adapter for tensor in factors]


def _copy(adapter: list[Factors]) -> list[Factors]:
    return [Factors(*(tensor.detach().clone() for tensor in factors)) for factors in adapter]


@torch.no_grad()
def _load(source: list[Factors], into: list[Factors]) -> None:
    for target, weights in zip(_flat(into), _flat(source), strict=True):
        target.copy_(weights)
