"""The runs and cards of the predictions, and the time that a card is assumed to take for a kernel."""

import json
from typing import NamedTuple

from msgspec.structs import replace

from peers.founding.default_model import planned_run, with_default_model
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.decoder_shape import shape_of
from swarm.charter.manifest import Charter
from tests.lab.cuda.meter import Kernel

OF_PEAK = {"products": 0.9, "attention": 0.75, "elementwise": 1.0}
OF_BANDWIDTH = 0.85
MIN_KERNEL_S = 3e-6
CACHE_SPEEDUP = 3
"""In the optimistic figures, for a kernel whose operands fit the L2 cache."""


class Card(NamedTuple):
    """A graphics card's data sheet, and the memory of a PC that typically has it."""

    name: str
    memory_gib: float
    """As torch reports it."""
    host_gib: int
    operations_per_s: float
    """Dense bf16 with float32 sums."""
    bytes_per_s: float
    cache_bytes: float

    @property
    def memory_bytes(self) -> int:
        return int(self.memory_gib * 2**30)

    def seconds(self, kernel: Kernel, cache_speedup: float) -> float:
        bytes_per_s = OF_BANDWIDTH * self.bytes_per_s * (cache_speedup if kernel.moved_bytes < self.cache_bytes else 1)
        computing_s = kernel.operations / (OF_PEAK[kernel.kind] * self.operations_per_s)
        return max(computing_s, kernel.moved_bytes / bytes_per_s, MIN_KERNEL_S)


RTX_4090 = Card("RTX 4090", 23.5, 64, 165.2e12, 1008e9, 72e6)
CARDS = (
    Card("RTX 4060", 7.6, 16, 30e12, 272e9, 24e6),
    Card("RTX 3060", 11.6, 32, 25.5e12, 360e9, 3e6),
    Card("RTX 4070", 11.6, 32, 58.3e12, 504e9, 36e6),
    RTX_4090,
    Card("RTX 5090", 31.3, 64, 209.5e12, 1792e9, 96e6),
)


def _default() -> Charter:
    tokens = json.dumps({"vocab_size": 32768, "bos_token_id": None, "eos_token_id": 0})
    return with_home_link_settings(with_default_model(planned_run(tokens, 10**8, "muon"), RunOptions()), RunOptions())


def _smollm2() -> Charter:
    config = {"model_type": "llama", "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536}
    config |= {"num_hidden_layers": 30, "num_attention_heads": 9, "num_key_value_heads": 3}
    config |= {"max_position_embeddings": 8192, "tie_word_embeddings": True}
    draft = planned_run(json.dumps(config), 134_515_008)
    return with_home_link_settings(replace(draft, model=replace(draft.model, checkpoint_digest="1" * 64)), RunOptions())


RUNS = {"default": _default(), "SmolLM2-135M": _smollm2()}
"""The charters of the predicted runs, as `tapestry found` writes them."""


def operations_per_token(run: Charter) -> int:
    """Return the useful operations: nothing that is computed twice, and only the causal half of attention."""
    shape = shape_of(run.model)
    return 6 * (run.model.parameters + shape.layers * shape.width * run.training.sequence_length)
