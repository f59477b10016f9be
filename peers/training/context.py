"""The things that both of the built-in trainer's loops begin with, and their reports to the node."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from peers.data.handover import TrainerData
from peers.data.shards.mixture import Mixture
from peers.machine.accelerator import Device
from peers.machine.trainer_memory import Choices
from peers.models.packing import PackedText
from peers.models.reading import Reading
from peers.training.attempts import MemoryWaiter
from peers.training.frozen_weights import FrozenWeights
from peers.training.memory_modes import MemoryModeSelector
from swarm import events
from swarm.charter.manifest import Charter, Training
from swarm.diloco.buffers import vector_by_config
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import Ranks
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import SetUp, Warned
from swarm.node.training.shared_vectors import SharedVectors

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class TrainerContext:
    charter: Charter
    options: Choices
    data: TrainerData
    packed: PackedText | None
    """The peer's text, if it is already packed with the run's tokenizer."""
    provided: Mixture | None
    """The run's own text, as shards that arrive while the trainer works; their tokenizer is in `packed`."""
    reading: Reading
    model: Any
    """Not yet on its device."""
    frozen: FrozenWeights | None = None
    """In an adapter run: puts the model on its device."""
    mode_selector: MemoryModeSelector | None = None
    """In a run that trains all weights."""
    device: Device
    end: TrainerEnd
    shared: SharedVectors
    score: Callable[[Any], Sequence[float]] | None
    scratch: Path
    ranks: Ranks
    is_sharded: bool
    """Whether every rank has only a part of the model."""

    def warn(self, text: str) -> None:
        self.end.send(Warned(text))

    def warn_of_wait(self, text: str) -> None:
        self.end.send(Warned(text, holds_up=True))

    def report_set_up(self, precision: str, micro_batch: int, reason: str) -> None:
        """Reports how the trainer trains."""
        weights = self.frozen or self.mode_selector
        event = events.TrainerSetUp(
            device=self.device.kind,
            name=self.device.name if self.ranks.count == 1 else f"{self.ranks.count} x {self.device.name}",
            memory_bytes=self.device.memory_bytes,
            precision=precision,
            micro_batch=micro_batch,
            batch=self.charter.training.batch_size,
            reason=reason if weights is None else f"{weights.description}; {reason}",
            rung="float32" if self.mode_selector is None else self.mode_selector.memory_mode,
        )
        self.end.send(SetUp(event))

    def run_when_memory_allows(self, work: Callable[[], T]) -> T:
        """Does work of the set-up, and waits if other programs hold the memory. Raises NoMemoryError, NetworkError."""
        done: list[T] = []
        waiting = MemoryWaiter(self.device, self.ranks, self.warn_of_wait)
        waiting.retry_until_fits(lambda: done.append(work()), lambda seconds: idle_in_set_up(self.end, seconds))
        return done[0]

    def join(self, inner: Any, training: Training) -> SwarmOptimizer:
        """Waits for the first base, and loads it into the model."""
        chunk_elements = self.charter.reduce.chunk_elements
        named, buffers = vector_by_config(self.model, self.charter.model)
        optimizer = SwarmOptimizer(
            self.model, inner, self.end, self.shared, training, chunk_elements, self.ranks, named, buffers
        )
        optimizer.score_pieces_with = self.score
        return optimizer


def idle_in_set_up(end: TrainerEnd, seconds: float) -> bool:
    """Passes some time. Raises NetworkError if the node stops: before the trainer's hello it says nothing else."""
    if end.has_message(seconds):
        raise NetworkError("the node has stopped")
    return True
