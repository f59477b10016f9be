"""The first model of a run whose founder names none: the largest that a gaming PC holds with ease.

The PC has a GPU of `--gpu-gb`, and gives 5/8 of the memory that is usual beside it. It neither streams layers nor
keeps vectors in files. Links decide only the length of rounds. `planned_llama_runs` are runs of all sizes, for predictions.
"""

import json
from dataclasses import dataclass
from functools import cache
from typing import Literal

import msgspec

from peers.founding.hyperparameters import (
    REFERENCE_PEERS,
    TOKENS_PER_PARAMETER,
    is_for_cpus,
    possible_tokens,
    usual_sequence_length,
)
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.fit import Fit, described
from swarm.charter.manifest import Charter, Founders, Genesis, RunTable
from swarm.charter.model import Model, text_config
from swarm.charter.rules import MAX_PARAMETERS
from swarm.errors import ModelError
from swarm.identity.peer_id import PeerId
from swarm.storage.placement import IN_MEMORY

_USUAL_MEMORY_GB = {0: 16, 12: 32, 16: 64}
"""Of a gaming PC, by the least GB of its card."""
_MIN_LEAN = 10**8
"""Parameters. Smaller models are for trials on a CPU, where float32 is faster."""
_PEERS = 8
"""Peers in the assumed run. In a larger run a peer sends hardly more."""
Optimizer = Literal["adamw", "muon"]
LENGTH = 2048
_DAYS_S = 90 * 86_400
_WORDS = 32_000
_WIDTHS = range(128, 16_384, 32)
_MAX_LAYERS = 1000
"""Ten times those of the deepest open models. transformers would take minutes to build many more."""


@dataclass(frozen=True)
class Shape:
    """Sizes of a llama with tied embeddings and heads of 64 elements."""

    width: int
    inner_width: int
    layers: int

    def parameters(self, words: int) -> int:
        of_layer = 4 * self.width**2 + 3 * self.width * self.inner_width + 2 * self.width
        return words * self.width + self.layers * of_layer + self.width


SHAPES = (
    Shape(3072, 8192, 28),
    Shape(2048, 5632, 32),
    Shape(2048, 5632, 20),
    Shape(1536, 4096, 24),
    Shape(1280, 3456, 24),
    Shape(1024, 2816, 24),
    Shape(1024, 2816, 20),
    Shape(1024, 2816, 16),
    Shape(768, 2048, 12),
    Shape(640, 1728, 12),
    Shape(512, 1408, 12),
    Shape(512, 1408, 8),
    Shape(384, 1024, 8),
    Shape(256, 688, 6),
    Shape(128, 344, 3),
)


def llama_config(shape: Shape, sequence_length: int) -> dict[str, object]:
    """A config for transformers, with a token for each byte."""
    heads = shape.width // 64
    return {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": shape.width,
        "intermediate_size": shape.inner_width,
        "num_hidden_layers": shape.layers,
        "num_attention_heads": heads,
        "num_key_value_heads": heads,
        "max_position_embeddings": sequence_length,
        "tie_word_embeddings": True,
        "bos_token_id": None,
        "eos_token_id": None,
        "pad_token_id": None,
    }


def with_default_model(charter: Charter, options: RunOptions) -> Charter:
    """The draft of a charter with the largest shape that fits. The tokens of the draft's model stay as they are."""
    before, drafts = json.loads(charter.model.config_json), list[Charter]()
    tokens = {name: before[name] for name in ("vocab_size", "bos_token_id", "eos_token_id")}
    for shape in SHAPES:
        parameters = shape.parameters(tokens["vocab_size"])
        config = llama_config(shape, options.sequence_length or usual_sequence_length(parameters)) | tokens
        model = msgspec.structs.replace(charter.model, config_json=json.dumps(config), parameters=parameters)
        drafts.append(msgspec.structs.replace(charter, model=model))
    if is_for_cpus(options):  # their time runs out before their memory
        in_time = [
            one for one in drafts if possible_tokens(one, options) >= TOKENS_PER_PARAMETER * one.model.parameters
        ]
        drafts = in_time or drafts[-1:]
    pc = described(options.gpu_gb, usual_memory_gb(options.gpu_gb) * 5 / 8)
    for draft in drafts:
        run = with_home_link_settings(draft, options)
        ways = [pc.on("float32"), *([pc.on("lean")] if run.model.parameters >= _MIN_LEAN else [])]
        if any(way.fit(run) is Fit.GOOD and way.needs(run).placement == IN_MEMORY for way in ways):
            return draft
    return drafts[-1]


def with_assumed_peers(charter: Charter) -> Charter:
    """The run with several peers, which a new charter does not name."""
    genesis = msgspec.structs.replace(charter.genesis, peers=charter.genesis.peers[:1] * _PEERS, members=())
    return msgspec.structs.replace(charter, genesis=genesis)


def usual_memory_gb(gpu_gb: float) -> int:
    return max(memory_gb for least_gb, memory_gb in _USUAL_MEMORY_GB.items() if gpu_gb >= least_gb)


def planned_run(config_json: str, parameters: int, optimizer: Optimizer = "adamw") -> Charter:
    """The run that `tapestry found` would write, at `LENGTH` tokens among `REFERENCE_PEERS` peers on home links.

    It is for predictions, and has no weights and no keys.
    """
    draft = Charter(
        run=RunTable(name="planned", created=0, expires=_DAYS_S),
        model=Model(config_json=config_json, parameters=parameters, schema_digest="0" * 64, state_digest="0" * 64),
        regions=(),
        members=(),
        founders=Founders(keys=(), threshold=1),
        genesis=Genesis(peers=(PeerId(""),) * REFERENCE_PEERS),
    )
    return with_home_link_settings(draft, RunOptions(sequence_length=LENGTH, inner_optimizer=optimizer))


def planned_run_for_config(config_json: str, optimizer: Optimizer) -> Charter:
    """The same with the parameters as transformers counts them. Imports torch. Raises ModelError."""
    fields = json.loads(config_json)
    layers = text_config(fields).get("num_hidden_layers") if isinstance(fields, dict) else None
    if isinstance(layers, int) and not 0 < layers <= _MAX_LAYERS:
        raise ModelError(f"the config has num_hidden_layers {layers}: give 1 to {_MAX_LAYERS:,}")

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
def planned_llama_runs(optimizer: Optimizer = "adamw") -> tuple[Charter, ...]:
    """Runs of all sizes, the smallest first, with the proportions and the vocabulary of Llama 2."""
    runs: list[Charter] = []
    for width in _WIDTHS:
        shape = Shape(width, inner_width=width * 43 // 16, layers=round(width / 128))
        config = llama_config(shape, LENGTH) | {"vocab_size": _WORDS, "tie_word_embeddings": False}
        runs.append(planned_run(json.dumps(config), shape.parameters(_WORDS) + _WORDS * width, optimizer))
    return tuple(runs)
