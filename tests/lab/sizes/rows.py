"""The sizes of open models, and their predicted needs in float32. Imports no torch."""

import json
from dataclasses import dataclass

from msgspec.structs import replace

from peers.founding.hyperparameters import usual_optimizer_settings
from peers.founding.pacing import OVERLAPPED_OUTER
from peers.machine.needs import Needs, needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from swarm.charter.manifest import Charter, Reduce, Training
from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS
from tests.unit.charter import samples

LENGTH = 2048
FRAGMENTS = 4
PEERS = 8
TOLERANCE = 0.1
"""The largest allowed error of a memory prediction, as a share of the tracked memory."""
_SEQUENCES = 32
"""The sequences in a batch, as `tapestry found` chooses for such models."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """A decoder with the sizes of an open model."""

    like: str
    kind: str = "llama"
    vocabulary_size: int
    width: int
    inner_width: int
    layers: int
    heads: int
    key_heads: int
    head_width: int
    is_tied: bool
    devices: int = 1

    @property
    def parameters(self) -> int:
        of_layer = self.width * (2 * (self.heads + self.key_heads) * self.head_width + 3 * self.inner_width + 2)
        biases = self.heads + 2 * self.key_heads
        norms = self.heads + self.key_heads
        of_layer += self.head_width * {"qwen2": biases, "olmo2": norms}.get(self.kind, 0)
        return (1 if self.is_tied else 2) * self.vocabulary_size * self.width + self.layers * of_layer + self.width

    @property
    def config_json(self) -> str:
        config = {
            "model_type": self.kind,
            "vocab_size": self.vocabulary_size,
            "hidden_size": self.width,
            "intermediate_size": self.inner_width,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.key_heads,
            "head_dim": self.head_width,
            "tie_word_embeddings": self.is_tied,
        }
        return json.dumps(config)

    @property
    def charter(self) -> Charter:
        charter = samples.charter()
        return replace(
            charter,
            model=replace(charter.model, parameters=self.parameters, config_json=self.config_json),
            genesis=replace(charter.genesis, peers=charter.genesis.peers[:1] * PEERS),
            reduce=Reduce(
                codec="int2", block_elements=BLOCK_ELEMENTS["int2"], result_codec=BUILT_IN_CODECS["int2"].result_codec
            ),
            training=Training(
                waits=False,
                fragments=FRAGMENTS,
                sequence_length=LENGTH,
                batch_size=_SEQUENCES,
                recipe=usual_optimizer_settings("diloco", "adamw", Training().inner_steps, None),
            ),
            outer=OVERLAPPED_OUTER,
        )

    @property
    def needs(self) -> Needs:
        return needs_of(self.charter, TrainerSetup(devices=self.devices, on_accelerator=True, split="parts"))

    @property
    def tensor_bytes(self) -> int:
        """The predicted bytes on each device, without the driver's."""
        return self.needs.accelerator_bytes - DRIVER_BYTES


def _row(like: str, sizes: tuple[int, ...], *, is_tied: bool, devices: int = 1, kind: str = "llama") -> Row:
    names = ("vocabulary_size", "width", "inner_width", "layers", "heads", "key_heads", "head_width")
    return Row(like=like, **dict(zip(names, sizes, strict=True)), is_tied=is_tied, devices=devices, kind=kind)


ROWS = (
    _row("SmolLM2-360M", (49152, 960, 2560, 32, 15, 5, 64), is_tied=True),
    _row("Llama-3.2-1B", (128256, 2048, 8192, 16, 32, 8, 64), is_tied=True),
    _row("Qwen3-4B", (151936, 2560, 9728, 36, 32, 8, 128), is_tied=True, devices=4),
    _row("Llama-3.1-8B", (128256, 4096, 14336, 32, 32, 8, 128), is_tied=False, devices=8),
)
_OTHERS = (
    _row("a plain 1.0 B", (32000, 2048, 5632, 20, 32, 4, 64), is_tied=False),
    _row("Llama-3.2-3B", (128256, 3072, 8192, 28, 24, 8, 128), is_tied=True),
    _row("Qwen2.5-3B", (151936, 2048, 11008, 36, 16, 2, 128), is_tied=True, kind="qwen2"),
    _row("Llama-2-7B", (32000, 4096, 11008, 32, 32, 32, 128), is_tied=False),
    _row("Mistral-7B", (32000, 4096, 14336, 32, 32, 8, 128), is_tied=False, kind="mistral"),
    _row("OLMo-2-7B", (100352, 4096, 11008, 32, 32, 32, 128), is_tied=False, kind="olmo2"),
    _row("Qwen2.5-7B", (152064, 3584, 18944, 28, 28, 4, 128), is_tied=False, kind="qwen2"),
)
MODELS = {row.like: row for row in (*ROWS, *_OTHERS)}
