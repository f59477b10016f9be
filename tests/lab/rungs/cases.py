"""The cases of the quality bar: a model, its text, and how it is trained.

Shapes: S steps, B sequences of L tokens each, plus the token to predict.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from msgspec.structs import replace
from tokenizers import Tokenizer
from torch import Tensor

from peers.founding.pacing import PRETRAINED_OUTER, SHORT_RUN_OUTER
from peers.models.locate import resolve
from peers.models.model import build
from peers.models.weights import flatten_parameters, load_model
from swarm.charter.manifest import Nesterov, Recipe, Training
from swarm.vector.grid import Vector

OPEN_MODEL = "EleutherAI/pythia-14m"
_DEEP_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_LLAMA = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 384,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "bos_token_id": 0,
    "eos_token_id": 0,
}
_RECIPE = Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=10)
"""As `found` writes it, with a shorter warm-up."""
_HELD_OUT_DOCUMENTS = 500


@dataclass(frozen=True)
class Start:
    """A model's first weights, and its text in tokens."""

    config_json: str
    base_N: Vector
    tokens: Tensor
    held_out: Tensor


@dataclass(frozen=True, kw_only=True)
class Case:
    name: str
    model: str
    start: Start
    training: Training
    outer: Nesterov
    rounds: int
    micro_batch: int
    held_out_tokens: int

    @cached_property
    def batches_SBL(self) -> Tensor:
        """The same for every memory mode. No token comes twice."""
        steps = self.rounds * self.training.inner_steps
        rows = self.training.batch_size
        return self._sequences(self.start.tokens, steps * rows).view(steps, rows, -1)

    @cached_property
    def held_out_BL(self) -> Tensor:
        return self._sequences(self.start.held_out, self.held_out_tokens // self.training.sequence_length)

    def _sequences(self, tokens: Tensor, count: int) -> Tensor:
        length = self.training.sequence_length + 1
        return tokens[: count * length].view(count, length)


def cases(texts: Mapping[str, Sequence[str]]) -> dict[str, Callable[[], Case]]:
    """The cases by their short names. `texts` has English and German documents."""
    training = Training(inner_steps=60, batch_size=8, sequence_length=64, inner_lr=2e-3, recipe=_RECIPE)

    def fresh(name: str, training: Training, micro_batch: int, **changes: int) -> Case:
        config_json = json.dumps(_LLAMA | changes)
        return Case(
            name=name,
            model="llama",
            start=_start(
                config_json, flatten_parameters(build(config_json)), texts["english"], lambda text: [*text.encode(), 0]
            ),
            training=training,
            outer=SHORT_RUN_OUTER,
            rounds=6,
            micro_batch=micro_batch,
            held_out_tokens=32_768,
        )

    many = replace(training, inner_steps=10, batch_size=64, sequence_length=32)
    muon = replace(training, inner_steps=40, inner_lr=7e-3, recipe=replace(_RECIPE, optimizer="muon"))
    deep = {"num_hidden_layers": 24, "hidden_size": 64, "intermediate_size": 192, "num_attention_heads": 2}
    return {
        "scratch": lambda: fresh("from scratch, AdamW", training, 8),
        "open": lambda: _from_open_weights("from open weights at 3e-5", OPEN_MODEL, texts["german"], 4),
        "micro": lambda: fresh("64 micro-batches a step", many, 1),
        "muon": lambda: fresh("from scratch, Muon", muon, 8),
        "deep": lambda: fresh("24 layers from scratch, Muon", muon, 8, **deep),
        "deep-open": lambda: _from_open_weights("30 layers from open weights", _DEEP_MODEL, texts["german"], 2),
    }


def _from_open_weights(name: str, model: str, documents: Sequence[str], rounds: int) -> Case:
    folder = resolve(model).folder
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    config_json = (folder / "config.json").read_text(encoding="utf-8")
    base_N = flatten_parameters(load_model(folder))
    recipe = replace(_RECIPE, warmup_steps=4)
    return Case(
        name=name,
        model=model,
        start=_start(config_json, base_N, documents[:2000], lambda text: [*tokenizer.encode(text).ids, 0]),
        training=Training(inner_steps=10, batch_size=4, sequence_length=64, inner_lr=3e-5, recipe=recipe),
        outer=PRETRAINED_OUTER,
        rounds=rounds,
        micro_batch=4,
        held_out_tokens=4096,
    )


def _start(config_json: str, base_N: Vector, documents: Sequence[str], encode: Callable[[str], list[int]]) -> Start:
    def tokens_of(some: Sequence[str]) -> Tensor:
        return torch.from_numpy(np.concatenate([encode(text) for text in some]))

    return Start(
        config_json, base_N, tokens_of(documents[_HELD_OUT_DOCUMENTS:]), tokens_of(documents[:_HELD_OUT_DOCUMENTS])
    )
