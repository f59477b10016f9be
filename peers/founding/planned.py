"""Drafts the run that `tapestry found` would write for a model, for predictions: it has no weights and no keys."""

import json
from functools import cache
from typing import Literal

from peers.founding.first_model import Shape, config_of
from peers.founding.options import RunOptions
from peers.founding.presets import with_settings
from peers.founding.recipe import PEERS
from swarm.charter.manifest import Charter, Founders, Genesis, RunTable
from swarm.charter.model import Model, text_config
from swarm.charter.rules import MAX_PARAMETERS
from swarm.errors import ModelError
from swarm.identity.peer_id import PeerId

Optimizer = Literal["adamw", "muon"]
LENGTH = 2048
_DAYS_S = 90 * 86_400
_WORDS = 32_000
_WIDTHS = range(128, 16_384, 32)
_MOST_LAYERS = 1000
"""Ten times those of the deepest open models. transformers would take minutes to build many more."""


def planned_run(config_json: str, parameters: int, optimizer: Optimizer = "adamw") -> Charter:
    """The run at `LENGTH` tokens, among `PEERS` peers on home links."""
    draft = Charter(
        run=RunTable(name="planned", created=0, expires=_DAYS_S),
        model=Model(config_json=config_json, parameters=parameters, schema_digest="0" * 64, state_digest="0" * 64),
        regions=(),
        members=(),
        founders=Founders(keys=(), threshold=1),
        genesis=Genesis(peers=(PeerId(""),) * PEERS),
    )
    return with_settings(draft, RunOptions(sequence_length=LENGTH, inner_optimizer=optimizer))


def run_of_config(config_json: str, optimizer: Optimizer) -> Charter:
    """The same with the parameters as transformers counts them. Imports torch. Raises ModelError."""
    fields = json.loads(config_json)
    layers = text_config(fields).get("num_hidden_layers") if isinstance(fields, dict) else None
    if isinstance(layers, int) and not 0 < layers <= _MOST_LAYERS:
        raise ModelError(f"the config has num_hidden_layers {layers}: give 1 to {_MOST_LAYERS:,}")

    import torch

    from peers.models.model import build

    with torch.device("meta"):
        model = build(config_json)
    parameters = sum(each.numel() for each in model.parameters())
    if not 0 < parameters <= MAX_PARAMETERS:
        raise ModelError(f"the config makes {parameters:,} parameters, and a run has 1 to {MAX_PARAMETERS:,}")
    # A file may leave out the sizes that are its class's defaults.
    return planned_run(model.config.to_json_string(use_diff=False), parameters, optimizer)


@cache
def llamas(optimizer: Optimizer = "adamw") -> tuple[Charter, ...]:
    """Runs of all sizes, the smallest first, with the proportions and the vocabulary of Llama 2."""
    runs: list[Charter] = []
    for width in _WIDTHS:
        shape = Shape(width, inner_width=width * 43 // 16, layers=round(width / 128))
        config = config_of(shape, LENGTH) | {"vocab_size": _WORDS, "tie_word_embeddings": False}
        runs.append(planned_run(json.dumps(config), shape.parameters(_WORDS) + _WORDS * width, optimizer))
    return tuple(runs)
