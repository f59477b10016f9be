"""What the trainer's set-up hands to the two ways of training, `token_training.py` and `private_loop.py`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from peers.data.handover import TrainerData
from peers.data.shards.mixture import Mixture
from peers.data.shards.replay import ReplayText
from peers.machine.accelerator import Device
from peers.machine.trainer_memory import TrainerSetup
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


@dataclass(frozen=True, kw_only=True)
class TrainerContext:
    """The run, the data, the model and the device of a trainer, with its link to the node."""

    charter: Charter
    options: TrainerSetup
    data: TrainerData
    """The peer's own files."""
    packed: PackedText | None
    """The peer's text, if it is already packed with the run's tokenizer."""
    provided: Mixture | None
    """The run's own text, as shards that arrive while the trainer works. Their tokenizer is in `packed`."""
    replay: ReplayText | None
    """The run's replay corpus, for a peer with its own text. `provided` has it as one of its corpora instead."""
    reading: Reading
    """How text is turned into this model's tokens."""
    model: Any
    """The model, which is not yet on its device."""
    model_files: Path | None = None
    """The folder with the model's other files, such as its tokenizer, if it has any."""
    frozen: FrozenWeights | None = None
    """Puts the model on its device. Only adapter runs have it."""
    mode_selector: MemoryModeSelector | None = None
    """Chooses the memory mode. Only runs that train all weights have it."""
    device: Device
    end: TrainerEnd
    """The trainer's end of the link to the node."""
    shared: SharedVectors
    score: Callable[[Any], Sequence[float]] | None
    """Scores a model for quality votes, if the peer has held-out text."""
    scratch: Path
    ranks: Ranks
    is_sharded: bool
    """Whether every rank has only a part of the model."""

    def warn(self, text: str) -> None:
        """Send a warning to the node."""
        self.end.send(Warned(text))

    def warn_of_wait(self, text: str) -> None:
        """Send a warning about something that holds training up."""
        self.end.send(Warned(text, holds_up=True))

    def report_set_up(self, precision: str, micro_batch: int, reason: str) -> None:
        """Report the trainer's device and settings to the node."""
        weights = self.frozen or self.mode_selector
        if weights is not None:
            reason = f"{weights.description}; {reason}"
        device_name = self.device.name
        if self.ranks.count != 1:
            device_name = f"{self.ranks.count} x {device_name}"

        event = events.TrainerSetUp(
            device=self.device.kind,
            name=device_name,
            memory_bytes=self.device.memory_bytes,
            precision=precision,
            micro_batch=micro_batch,
            batch=self.charter.training.batch_size,
            reason=reason,
            rung="float32" if self.mode_selector is None else self.mode_selector.memory_mode,
        )
        self.end.send(SetUp(event))

    def run_when_memory_allows[T](self, work: Callable[[], T]) -> T:
        """Run a part of the set-up and return its result, waiting first if other programs hold the memory.

        Raises:
            NoMemoryError: The work does not fit although the device is almost free.
            NetworkError: The node stopped during the wait.
        """
        results: list[T] = []
        waiter = MemoryWaiter(self.device, self.ranks, self.warn_of_wait)
        waiter.retry_until_fits(lambda: results.append(work()), lambda seconds: idle_in_set_up(self.end, seconds))
        return results[0]

    def join(self, inner: Any, training: Training) -> SwarmOptimizer:
        """Wait for the first Shared Base, load it into the model, and return the swarm's optimizer around `inner`."""
        chunk_elements = self.charter.reduce.chunk_elements
        named, buffers = vector_by_config(self.model, self.charter.model)
        optimizer = SwarmOptimizer(
            self.model,
            inner,
            self.end,
            self.shared,
            training,
            chunk_elements,
            self.ranks,
            named,
            buffers,
            declares_optimizer=self.charter.has_declared_optimizer,
        )
        optimizer.score_pieces_with = self.score
        return optimizer


def idle_in_set_up(end: TrainerEnd, seconds: float) -> bool:
    """Wait for `seconds` during the set-up, and return True. Raises NetworkError if the node stops meanwhile."""
    # Before the trainer's hello, the only thing that the node may send is that it stops.
    if end.has_message(seconds):
        raise NetworkError("the node has stopped")
    return True
