"""The first model of a run whose founder names none: the largest that a gaming PC holds with ease.

The PC has a GPU of `--gpu-gb`, and gives half of the memory that is usual beside it. It neither streams layers nor
keeps vectors in files. Links decide only the length of rounds.
"""

import json
from dataclasses import dataclass

import msgspec

from peers.founding.options import RunOptions
from peers.founding.presets import with_settings
from peers.founding.recipe import length_for
from peers.machine.fit import Fit, described
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY

_USUAL_MEMORY_GB = {0: 16, 12: 32, 16: 64}
"""Of a gaming PC, by the least GB of its card."""
_LEAST_LEAN = 10**8
"""Parameters. Smaller models are for trials on a CPU, where float32 is faster."""
_PEERS = 8
"""Peers in the assumed run. In a larger run a peer sends hardly more."""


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


def config_of(shape: Shape, sequence_length: int) -> dict[str, object]:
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


def with_first_model(charter: Charter, options: RunOptions) -> Charter:
    """The draft of a charter with the largest shape that fits. The tokens of the draft's model stay as they are."""
    drafts = [_with(charter, shape, options) for shape in SHAPES]
    return next((each for each in drafts if _holds_with_ease(with_settings(each, options), options.gpu_gb)), drafts[-1])


def among_peers(charter: Charter) -> Charter:
    """The run with several peers, which a new charter does not name."""
    genesis = msgspec.structs.replace(charter.genesis, peers=charter.genesis.peers[:1] * _PEERS, members=())
    return msgspec.structs.replace(charter, genesis=genesis)


def usual_memory_gb(gpu_gb: float) -> int:
    return max(memory_gb for least_gb, memory_gb in _USUAL_MEMORY_GB.items() if gpu_gb >= least_gb)


def _holds_with_ease(charter: Charter, gpu_gb: float) -> bool:
    pc = described(gpu_gb, usual_memory_gb(gpu_gb) / 2)
    ways = [pc.on("float32"), *([pc.on("lean")] if charter.model.parameters >= _LEAST_LEAN else [])]
    return any(way.fit(charter) is Fit.GOOD and way.needs(charter).placement == IN_MEMORY for way in ways)


def _with(charter: Charter, shape: Shape, options: RunOptions) -> Charter:
    tokens = ("vocab_size", "bos_token_id", "eos_token_id")
    before = json.loads(charter.model.config_json)
    parameters = shape.parameters(before["vocab_size"])
    length = options.sequence_length or length_for(parameters)
    config = config_of(shape, length) | {name: before[name] for name in tokens}
    model = msgspec.structs.replace(charter.model, config_json=json.dumps(config), parameters=parameters)
    return msgspec.structs.replace(charter, model=model)
