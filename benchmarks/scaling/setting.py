"""Defines the text, the charters and the device that all trainings of `tapestry bench scaling` have in common.

The charter is that of a public run with a billion parameters on links of 20 Mbit/s, scaled down to a tiny model. The
steps of a round, the delay, codecs, fragments, guards, weights and outer step come from the large run, while the inner
optimizer and its rate suit the tiny model. The *delay* is the steps that a peer makes before a round's result arrives.

Swarms are compared with *baselines*, which are ordinary data-parallel trainings. There are two kinds of setting:

- In a *short* one, every swarm has the same rounds, so more peers train on more tokens.
- A *long* one shortens the rounds, so that every swarm trains on the same tokens with the same number of outer steps.

To try another outer step, for example:

    setting = Setting.for_new_model(SIZES["short"], ("de",), print)
    charter = replace(setting.defaults, outer=Nesterov(lr=1.0, momentum=0.5))
    setting.job(charter, setting.swarm(8), seed=0).run()
"""

import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from msgspec.structs import replace

from benchmarks.harness import ProgressLog, current_commit
from benchmarks.home import charters
from benchmarks.scaling.jobs import BaselineJob, ByteTask, Size, SwarmJob, Task
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.training import Swarm
from peers.demo.text.corpus import default_cache, prepare
from peers.demo.text.store import Corpus
from peers.founding.presets import transfer_seconds
from peers.founding.throughput import step_seconds
from peers.machine.device import Device, DeviceChoice, probe
from swarm.charter.manifest import Charter, Recipe, Training
from swarm.errors import DataError, UsageError
from swarm.text.escaping import shell_word
from swarm.vector.codec import BLOCK_ELEMENTS

OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
"""The baselines' optimizers, with their titles."""
_PUBLIC_PARAMETERS = 10**9
LINK_MBIT = 20.0
_DELAY_IN_TRANSFERS = 3.2
"""The time until a round's result arrives, in units of `transfer_seconds`, with four of five peers behind NAT."""
_CHUNKS_A_FRAGMENT = 8
_LONG_CHUNK_FACTOR = 5
"""A long setting has chunks that are this many times larger."""
_LONG_WARM_UP = 2**30
"""These runs are so short that the product ends the warm-up by its share of the tokens, not by this many steps."""

# What `found` wrote for every size in release 0.8.
_RECIPE_0_8 = Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=1.0)
_RATE_0_8 = 2e-3

# `_split` cuts a text into pieces of this size, and holds one in twenty out.
_PIECE_BYTES = 2048
_HELD_OUT_EVERY = 20


@dataclass(frozen=True)
class Shape:
    """The size of the tiny model, and of one peer's batch."""

    parameters: int
    batch_size: int
    sequence_length: int


@dataclass(frozen=True, kw_only=True)
class Setting:
    """Everything that the trainings of one measurement have in common."""

    task: Task
    corpus: str
    defaults: Charter
    """The charter that `found` writes, scaled down."""
    release_0_8: Charter
    """The charter that it wrote in release 0.8, with the same steps and delay."""
    rounds: int
    delay_steps: int

    @classmethod
    def for_new_model(cls, size: Size, languages: Sequence[str], notify: ProgressLog, device: str = "cpu") -> Self:
        """Return the setting for training a new model. It raises the errors of `corpus_with`."""
        corpus = corpus_with(languages, notify)
        train = [corpus.train[language] for language in languages]
        held_out = [corpus.held_out[language] for language in languages]
        if size.is_long:
            splits = [_split(path) for path in train]
            train = [train_path for train_path, _ in splits]
            held_out = [held_out_path for _, held_out_path in splits]
        task = ByteTask(
            size=size,
            train=tuple(map(str, train)),
            held_out=tuple(map(str, held_out)),
            text_digest=hashlib.sha256(b"".join(path.read_bytes() for path in train + held_out)).hexdigest(),
            device=device,
        )

        def make_charter(parameters: int) -> Charter:
            return charters.founded_charter(parameters, LINK_MBIT)

        shape = Shape(size.parameters, size.batch_size, size.sequence_length)
        return cls.scaled_down(task, corpus.source, make_charter, shape, size.steps)

    @classmethod
    def scaled_down(
        cls, task: Task, corpus: str, make_charter: Callable[[int], Charter], shape: Shape, steps: int
    ) -> Self:
        """Return the setting in which each peer makes `steps` steps on a task.

        `make_charter` returns the charter that `tapestry found` writes for a number of parameters.
        """
        public = make_charter(_PUBLIC_PARAMETERS)
        round_s = public.training.round_seconds
        round_steps = max(1, round(round_s / step_seconds(public)))
        delay_share = min(1.0, _DELAY_IN_TRANSFERS * transfer_seconds(public, LINK_MBIT) / round_s)
        public_0_8 = charters.charter_of_release_0_8(_PUBLIC_PARAMETERS)
        inner_0_8 = Training(inner_lr=_RATE_0_8, recipe=_RECIPE_0_8)
        return cls(
            task=task,
            corpus=corpus,
            defaults=_scaled_down(public, make_charter(shape.parameters).training, shape, round_steps),
            release_0_8=_scaled_down(public_0_8, inner_0_8, shape, round_steps),
            rounds=max(1, steps // round_steps),
            delay_steps=math.ceil(delay_share * round_steps),
        )

    def with_sync_interval(self, peers: int, steps: int, inner_steps: int) -> tuple[Charter, Swarm]:
        """Return the charter and swarm of equal peers that each make `steps` steps, about `inner_steps` between syncs.

        A *sync* averages the whole model, and takes one round for each fragment. Each round needs a step, so there may
        be fewer fragments than usual. The delay stays the same share of the time between syncs as in `defaults`.
        """
        usual = self.defaults.training
        fragments = min(usual.fragments, inner_steps)
        training = replace(usual, inner_steps=inner_steps // fragments * fragments, fragments=fragments)
        delay_steps = self.delay_steps * training.inner_steps / usual.inner_steps
        swarm = Swarm(speeds=(1.0,) * peers, rounds=max(1, steps // training.round_steps), delay_steps=delay_steps)
        # Guards cost time for each chunk and peer, which would outweigh so few steps.
        reduce = replace(self.defaults.reduce, chunk_elements=_LONG_CHUNK_FACTOR * self.defaults.reduce.chunk_elements)
        return replace(self.defaults, training=training, reduce=reduce), swarm

    def swarm(self, peers: int) -> Swarm:
        """Return a swarm of equally fast peers."""
        return Swarm(speeds=(1.0,) * peers, rounds=self.rounds, delay_steps=self.delay_steps)

    def job(self, charter: Charter, swarm: Swarm, seed: int) -> SwarmJob:
        return SwarmJob(task=replace(self.task, seed=seed), charter=charter, swarm=replace(swarm, seed=seed))

    def baseline(self, optimizer: str, replicas: float, rate: float, seed: int) -> BaselineJob:
        """Return a data-parallel job with the default hyperparameters, except for its optimizer and rate."""
        usual = self.defaults.training
        training = replace(usual, inner_lr=rate, recipe=replace(usual.recipe, optimizer=optimizer))
        # A baseline has no rounds. Fixing these fields lets it keep its cached result when the defaults change.
        training = replace(training, inner_steps=1, fragments=1, round_seconds=1.0)
        steps = self.rounds * usual.round_steps
        return BaselineJob(task=replace(self.task, seed=seed), training=training, replicas=replicas, steps=steps)

    def report_fields(
        self, device: Device, pool: Pool, seeds: Sequence[int], arguments: Sequence[str]
    ) -> dict[str, Any]:
        """Return the fields of `report.CommonFields`, except the machine. Call it after the trainings."""
        return {
            "commit": current_commit(),
            "command": " ".join(["tapestry bench scaling", *arguments]),
            "device": device.name,
            "corpus": self.corpus,
            "seeds": tuple(seeds),
            "parameters": self.defaults.model.parameters,
            "rounds": self.rounds,
            "delay_steps": self.delay_steps,
            "training": self.defaults.training,
            "outer": self.defaults.outer,
            "reduce": self.defaults.reduce,
            "cpu_s": sum(result.cpu_s for result in pool.trained + pool.cached),
        }


def _split(path: Path) -> tuple[Path, Path]:
    """Split a text into a training file and a held-out file, since the demo's own held-out text is of another kind."""
    text = path.read_bytes()
    pieces = [text[start : start + _PIECE_BYTES] for start in range(0, len(text), _PIECE_BYTES)]
    held_out = b"".join(pieces[::_HELD_OUT_EVERY])
    del pieces[::_HELD_OUT_EVERY]

    digest = hashlib.sha256(text).hexdigest()
    train_path = cache_folder() / f"{digest}.train"
    held_out_path = cache_folder() / f"{digest}.held_out"
    try:
        cache_folder().mkdir(parents=True, exist_ok=True)
        for file, content in ((train_path, b"".join(pieces)), (held_out_path, held_out)):
            if not file.exists() or file.read_bytes() != content:  # another measurement may be reading it
                file.write_bytes(content)
    except OSError as error:
        raise DataError(f"the cache {cache_folder()} cannot be used: {error.strerror or error}") from None
    return train_path, held_out_path


def cache_folder() -> Path:
    """Return the folder in which the results of finished trainings are kept."""
    return default_cache() / "scaling"


def corpus_with(languages: Sequence[str], notify: ProgressLog) -> Corpus:
    """Return the demo's text. Raises DataError if it is unavailable, and UsageError if it lacks a language."""
    corpus = prepare(default_cache(), notify)
    for language in languages:
        if language not in corpus.train:
            raise UsageError(f"--language: the text has no {language}: take {', '.join(corpus.train)}")
    return corpus


def device_for(size: str, device_choice: DeviceChoice | None) -> Device:
    """Return the device to train on: by default an accelerator for the size "full", and otherwise the processor."""
    default = "auto" if size == "full" else "cpu"
    device = probe(device_choice or default)
    if size == "full" and device.kind == "cpu" and device_choice != "cpu":
        raise UsageError("--full is for GPUs, and torch sees none: take --size large, or wait days with --device cpu")
    return device


def pool_on(device: Device, notify: ProgressLog) -> Pool:
    """Return a caching pool, with one process for each processor or a single one for an accelerator."""
    notify(f"finished trainings are kept in {cache_folder()}, so an interrupted run resumes where it was")
    return Pool(notify, cache_folder(), None if device.kind == "cpu" else 1)


def reproducing_options(
    size: str | None, device_choice: DeviceChoice | None, **repeated: tuple[Sequence[object], Sequence[object]]
) -> list[str]:
    """Return the command-line options that repeat a measurement.

    Each of `repeated` is a repeatable option, given as its values and its default values.
    """
    arguments: list[str] = []
    if size == "full":
        arguments.append("--full")
    elif size is not None:
        arguments.append(f"--size {size}")
    if device_choice:
        arguments.append(f"--device {device_choice}")
    for name, (values, defaults) in repeated.items():
        if tuple(values) != defaults:
            arguments += [f"--{name} {shell_word(str(value))}" for value in values]
    return arguments


def _scaled_down(public: Charter, inner: Training, shape: Shape, round_steps: int) -> Charter:
    """Return the charter of a large run, adapted to a tiny model of this shape with the optimizer of `inner`."""
    fragments = public.training.fragments
    block = max(BLOCK_ELEMENTS.values())
    training = replace(
        public.training,
        inner_steps=round_steps * fragments,
        batch_size=shape.batch_size,
        sequence_length=shape.sequence_length,
        inner_lr=inner.inner_lr,
        inner_weight_decay=inner.inner_weight_decay,
        recipe=replace(inner.recipe, warmup_steps=_LONG_WARM_UP),
    )
    blocks_per_chunk = max(1, shape.parameters // (fragments * _CHUNKS_A_FRAGMENT * block))
    return replace(
        public,
        model=replace(public.model, parameters=shape.parameters),
        training=training,
        reduce=replace(public.reduce, chunk_elements=blocks_per_chunk * block),
    )
