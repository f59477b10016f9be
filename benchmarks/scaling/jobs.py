"""The two kinds of training in `tapestry bench scaling`, as jobs for the pool: a swarm, and its baseline."""

import math
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import mean
from typing import Any

import msgspec

from benchmarks.harness import say as say_progress
from benchmarks.scaling.pool import STEP_SOURCES, SWARM_SOURCES
from benchmarks.scaling.sizes import Size
from benchmarks.scaling.trainers import Batch
from benchmarks.scaling.training import Swarm, train_data_parallel, train_swarm
from peers.data.batches import ByteSampler, own_seed
from peers.models.model import build
from peers.models.scoring import bits_per_byte
from swarm.charter.manifest import Charter, Training

_WINDOWS_AT_ONCE = 128


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """The model and the text. One seed gives all trainings the same first weights, and each peer the same batches."""

    size: Size
    train: tuple[str, ...]
    held_out: tuple[str, ...]
    """Paths, one for each language."""
    text_digest: str
    device: str
    seed: int = 0

    def model(self) -> Any:
        model: Any = build(self.size.config_json, self.seed)
        return model.to(self.device)

    def batches(self, peer: int) -> Iterator[Batch]:
        size, paths = self.size, [Path(path) for path in self.train]
        return ByteSampler(paths, size.batch_size, size.sequence_length, own_seed(self.seed, str(peer))).batches(1)

    def score(self, model: Any) -> float:
        """Held-out bits per byte, the mean over the languages; infinite if the training has diverged."""
        window, each_bytes = self.size.sequence_length, -(-self.size.held_out_bytes // len(self.held_out))
        texts = (Path(path).read_bytes() for path in self.held_out)
        bits = mean(bits_per_byte(model, text, window, each_bytes, _WINDOWS_AT_ONCE) for text in texts)
        return math.inf if math.isnan(bits) else bits


class SwarmJob(msgspec.Struct, frozen=True, kw_only=True):
    task: Task
    charter: Charter
    swarm: Swarm

    @property
    def label(self) -> str:
        peers, speed = len(self.swarm.speeds), self.swarm.total_speed
        who = f"swarm of {peers}" + (f" at a total speed of {speed:.3g}" if set(self.swarm.speeds) != {1} else "")
        return _label(self.task, who + ", some missing" * bool(self.swarm.missing_share), self.charter.training)

    @property
    def sources(self) -> tuple[str, ...]:
        return SWARM_SOURCES

    def run(self) -> tuple[float]:
        model = self.task.model()
        train_swarm(model, self.charter, self.swarm, self.task.batches, teller(self.label))
        return (self.task.score(model),)


class BaselineJob(msgspec.Struct, frozen=True, kw_only=True):
    task: Task
    training: Training
    replicas: float
    steps: int

    @property
    def label(self) -> str:
        return _label(self.task, f"data-parallel x {self.replicas:g}", self.training)

    @property
    def sources(self) -> tuple[str, ...]:
        return STEP_SOURCES

    def run(self) -> tuple[float]:
        model = self.task.model()
        train_data_parallel(model, self.training, self.replicas, self.steps, self.task.batches, teller(self.label))
        return (self.task.score(model),)


def _label(task: Task, who: str, training: Training) -> str:
    return f"seed {task.seed}, {who}, {training.recipe.optimizer} at {training.inner_lr:g}"


def teller(label: str) -> Callable[[float], None]:
    """Prints the progress of a long training."""
    return lambda done: say_progress(f"{label}: {done:.0%} trained")
