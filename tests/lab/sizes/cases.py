"""Open models on gaming PCs, and their predicted needs on the lean and streamed modes. Imports no torch."""

from dataclasses import dataclass

from peers.founding.default_model import Optimizer, planned_run
from peers.machine.accelerator import MemoryMode
from peers.machine.fit import PlannedPeer, hypothetical_peer
from peers.machine.needs import Needs
from peers.machine.trainer_memory import DRIVER_BYTES, lean_bytes
from swarm.charter.manifest import Charter
from tests.lab.sizes.rows import MODELS


@dataclass(frozen=True)
class Case:
    """An open model on a PC with this much GPU memory and host memory."""

    like: str
    gpu_gb: int
    memory_gb: int
    memory_mode: MemoryMode
    """The one that the machine should choose."""
    optimizer: Optimizer = "adamw"

    def __str__(self) -> str:
        return f"{self.like} with {self.optimizer} on {self.gpu_gb} GB, {self.memory_mode}"

    @property
    def charter(self) -> Charter:
        row = MODELS[self.like]
        return planned_run(row.config_json, row.parameters, self.optimizer)

    @property
    def planned(self) -> PlannedPeer:
        return hypothetical_peer(self.gpu_gb, self.memory_gb)

    @property
    def needs(self) -> Needs:
        return self.planned.with_memory_mode(self.memory_mode).needs(self.charter)

    @property
    def device_bytes(self) -> int:
        """The predicted tensors on the card."""
        return self.needs.accelerator_bytes - DRIVER_BYTES

    @property
    def host_bytes(self) -> int:
        """The predicted weights, gradients and optimizer state in the machine's memory."""
        return lean_bytes(self.charter) if self.memory_mode == "streamed" else 0


CASES = (
    Case("a plain 1.0 B", 12, 16, "lean"),
    Case("Llama-3.2-1B", 12, 16, "lean"),
    Case("Llama-3.2-1B", 12, 16, "lean", "muon"),
    Case("Llama-3.2-3B", 12, 32, "streamed"),
    Case("Qwen2.5-3B", 12, 32, "streamed"),
    Case("Llama-2-7B", 16, 64, "streamed"),
    Case("Mistral-7B", 16, 64, "streamed"),
    Case("Mistral-7B", 16, 64, "streamed", "muon"),
    Case("OLMo-2-7B", 16, 64, "streamed"),
    Case("Qwen2.5-7B", 16, 64, "streamed"),
    Case("Llama-3.1-8B", 16, 64, "streamed"),
)
