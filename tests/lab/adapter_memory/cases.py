"""Llamas of real sizes with an adapter on all linear layers, and their predicted needs. Imports no torch."""

from dataclasses import dataclass
from dataclasses import replace as changed

from msgspec.structs import replace

from peers.machine.accelerator import FrozenFormat, Precision
from peers.machine.needs import Needs, needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, AdapterLayout, TrainerSetup
from swarm.charter.manifest import Charter
from swarm.charter.model import Adapter
from tests.lab.sizes.rows import LENGTH, ROWS, Row

RANK = 16
GPU_BAR_BYTES = 12 * 10**9
MEMORY_BAR_BYTES = 16 * 10**9
SMALL, MIDDLE, _, LARGE = ROWS
_TARGETS = ("down_proj", "gate_proj", "k_proj", "o_proj", "q_proj", "up_proj", "v_proj")


@dataclass(frozen=True)
class Case:
    """A model with an adapter on all linear layers, whose frozen weights are stored in the format `form`."""

    row: Row
    form: FrozenFormat
    precision: Precision = "bf16"
    length: int = LENGTH

    @property
    def charter(self) -> Charter:
        row = self.row
        charter = self.row.charter
        # An adapter of rank 1 has one parameter for each input and each output of a layer's seven matrices.
        sides = 7 * row.width + 2 * (row.heads + row.key_heads) * row.head_width + 3 * row.inner_width
        adapter = Adapter(rank=RANK, alpha=2 * RANK, targets=_TARGETS, frozen_parameters=row.parameters)
        model = replace(charter.model, parameters=RANK * row.layers * sides, adapter=adapter, dtype="bfloat16")
        return replace(charter, model=model, training=replace(charter.training, sequence_length=self.length))

    @property
    def holding(self) -> AdapterLayout:
        """The layout of the frozen weights that needs the least memory."""
        return AdapterLayout(self.form, self.precision, uses_checkpointing=True)

    def needs(self, *, on_accelerator: bool = True) -> Needs:
        setup = TrainerSetup(on_accelerator=on_accelerator, frozen=self.form, has_bf16=self.precision == "bf16")
        return needs_of(self.charter, setup)

    @property
    def tensor_bytes(self) -> int:
        """The predicted bytes on an accelerator, without the driver's."""
        return self.needs().accelerator_bytes - DRIVER_BYTES


TRACKED = (Case(LARGE, "nf4"), Case(LARGE, "nf4", "fp32"), Case(LARGE, "bf16"))
MEASURED = (SMALL, MIDDLE)
_QWEN = changed(LARGE, like="Qwen3-14B", vocabulary_size=151936, width=5120, inner_width=17408, layers=40, heads=40)
HELD = (MIDDLE, ROWS[2], LARGE, _QWEN, changed(_QWEN, like="Qwen3-32B", inner_width=25600, layers=64, heads=64))
"""The models in the manual's table of which graphics card fits which adapter."""
