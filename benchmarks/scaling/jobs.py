"""The models and texts that `tapestry bench scaling` trains on, and its two kinds of job: a swarm, and a baseline.

`pool.py` runs the jobs and caches their results. A job's `sources` name the modules whose code its result depends on.
In a *long* setting all swarms train on the same number of tokens, and otherwise for the same rounds (`setting.py`).
"""

import json
import math
from collections.abc import Iterator
from pathlib import Path
from statistics import mean
from typing import Any

import msgspec
from msgspec.structs import replace
from torch import Tensor

from benchmarks.scaling.pool import STEP_SOURCES, SWARM_SOURCES
from benchmarks.scaling.training import Batch, Swarm, train_data_parallel, train_swarm
from peers.data.batches import ByteSampler, own_seed
from peers.demo.settings import PILOT_MODEL
from peers.models.loss import causal_loss
from peers.models.model import build
from peers.models.scoring import bits_per_byte
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Training

_WINDOWS_AT_ONCE = 128


class Size(msgspec.Struct, frozen=True, kw_only=True):
    """The shape of a byte-level Llama like the demo's, and the amount of training."""

    hidden_size: int
    intermediate_size: int
    layers: int
    heads: int
    initializer_range: float
    """About 1 / sqrt(hidden_size). With the library's 0.02, a narrow model stays on a plateau for a random time."""
    batch_size: int = 4
    sequence_length: int = 32
    steps: int = 960
    """The steps of one peer. In a long setting, it is the steps of all peers together."""
    outer_steps: int = 0
    """The outer steps of each fragment, in a long setting. With 0, rounds have as many steps as in the public run."""
    held_out_bytes: int = 65_536
    """The size of the held-out text of all languages together."""

    @property
    def is_long(self) -> bool:
        """Whether all swarms train on the same number of tokens, and not for the same number of rounds."""
        return self.outer_steps > 0

    def tokens_in(self, batches: float) -> int:
        """Return the tokens in this many batches of one peer."""
        return round(batches * self.batch_size * self.sequence_length)

    @property
    def parameters(self) -> int:
        width = self.hidden_size
        # A tied embedding with 256 rows, the final norm, and per layer 4 attention matrices, 3 MLP ones and 2 norms.
        return (256 + 1) * width + self.layers * width * (4 * width + 3 * self.intermediate_size + 2)

    @property
    def config_json(self) -> str:
        config = PILOT_MODEL | {
            "hidden_size": self.hidden_size,
            "intermediate_size": self.intermediate_size,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.heads,
            "initializer_range": self.initializer_range,
            "max_position_embeddings": self.sequence_length,
        }
        return json.dumps(config)


_LONG = Size(
    hidden_size=32,
    intermediate_size=80,
    layers=2,
    heads=2,
    initializer_range=0.12,
    batch_size=8,
    steps=32 * 2 * 480,  # 32 peers make two steps between syncs
    outer_steps=480,
    held_out_bytes=262_144,
)
SIZES = {
    "long": _LONG,
    "long-large": replace(_LONG, hidden_size=96, intermediate_size=384, heads=3, initializer_range=0.08),
    "short": Size(hidden_size=48, intermediate_size=128, layers=2, heads=2, initializer_range=0.1),
    "large": Size(hidden_size=128, intermediate_size=384, layers=3, heads=4, initializer_range=0.07, steps=640),
    "full": Size(
        hidden_size=512, intermediate_size=1408, layers=8, heads=8, initializer_range=0.02, sequence_length=128
    ),
}


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A model and a text. With one seed, all trainings have the same initial weights and the same batches."""

    device: str
    seed: int = 0

    def loss(self, model: Any, tokens_BL: Tensor) -> Tensor:
        return causal_loss(model, tokens_BL)

    def model(self) -> Any:
        raise NotImplementedError

    def batches(self, peer: int) -> Iterator[Batch]:
        raise NotImplementedError

    def score(self, model: Any) -> tuple[float, ...]:
        """Return the held-out losses, which are infinite if the training has diverged."""
        raise NotImplementedError


class ByteTask(Task, frozen=True, kw_only=True):
    """A new model on the bytes of the demo's text."""

    size: Size
    train: tuple[str, ...]
    held_out: tuple[str, ...]
    """The paths of the held-out texts, one for each language."""
    text_digest: str

    def model(self) -> Any:
        model: Any = build(self.size.config_json, self.seed)
        return model.to(self.device)

    def batches(self, peer: int) -> Iterator[Batch]:
        paths = [Path(path) for path in self.train]
        sampler = ByteSampler(paths, self.size.batch_size, self.size.sequence_length, own_seed(self.seed, str(peer)))
        return sampler.batches(1)

    def score(self, model: Any) -> tuple[float]:
        """Return the held-out bits per byte, as a mean over the languages."""
        window = self.size.sequence_length
        bytes_per_language = math.ceil(self.size.held_out_bytes / len(self.held_out))
        texts = (Path(path).read_bytes() for path in self.held_out)
        bits = mean(bits_per_byte(model, text, window, bytes_per_language, _WINDOWS_AT_ONCE) for text in texts)
        return (math.inf if math.isnan(bits) else bits,)


class SwarmJob(msgspec.Struct, frozen=True, kw_only=True):
    """The training of a task by a swarm under a charter."""

    task: Task
    charter: Charter
    swarm: Swarm
    scored_rounds: tuple[int, ...] = ()
    """Further rounds after which the model is scored. Their scores precede the final ones in the result."""

    @property
    def label(self) -> str:
        description = f"swarm of {len(self.swarm.speeds)}"
        if set(self.swarm.speeds) != {1}:
            description += f" at a total speed of {self.swarm.total_speed:.3g}"
        if self.swarm.missing_share or self.swarm.has_nights:
            description += ", some missing"
        description += f", {self.swarm.rounds} rounds"
        if Run(self.charter).outer_optimizer.vectors:
            description += " with momentum"
        return _label(self.task, description, self.charter.training)

    @property
    def sources(self) -> tuple[str, ...]:
        schedule_sources = ("swarm.chain.schedule",) if Run(self.charter).is_adaptive else ()
        return (*SWARM_SOURCES, *schedule_sources, type(self.task).__module__)

    def run(self) -> tuple[float, ...]:
        model = self.task.model()
        scores: list[float] = []

        def score() -> None:
            scores.extend(self.task.score(model))

        after_rounds = dict.fromkeys(self.scored_rounds, score)
        train_swarm(model, self.charter, self.swarm, self.task.batches, self.label, self.task.loss, after_rounds)
        score()
        return tuple(scores)


class BaselineJob(msgspec.Struct, frozen=True, kw_only=True):
    """The ordinary data-parallel training of a task."""

    task: Task
    training: Training
    replicas: float
    steps: int

    @property
    def label(self) -> str:
        return _label(self.task, f"data-parallel x {self.replicas:g}, {self.steps} steps", self.training)

    @property
    def sources(self) -> tuple[str, ...]:
        return (*STEP_SOURCES, type(self.task).__module__)

    def run(self) -> tuple[float, ...]:
        model = self.task.model()
        train_data_parallel(
            model, self.training, self.replicas, self.steps, self.task.batches, self.label, self.task.loss
        )
        return self.task.score(model)


def _label(task: Task, description: str, training: Training) -> str:
    optimizer = f"{training.recipe.optimizer} at {training.inner_lr:g}, weight decay {training.inner_weight_decay:g}"
    return f"seed {task.seed}, {description}, {optimizer}"
