"""The texts, charters and swarms of `tapestry bench scaling`.

The charter is that of the public run, scaled down: a billion parameters on links of 20 Mbit/s give the steps of a
round, the delay, codecs, fragments, guards, weights and outer step. Inner optimizer and rate go with the trained size.
A long setting shortens the rounds, so that every swarm has the same tokens and the same outer steps.

    setting = Setting.of(SIZES["short"], ("de",), say)
    job = setting.job(replace(setting.defaults, outer=Nesterov(lr=1.0, momentum=0.5)), setting.swarm(8), seed=0)
    job.run()                                   or, cached and side by side:  Pool(say, cache_folder()).results([job])
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, count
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
from peers.founding.hyperparameters import round_to_two_digits, step_seconds
from peers.founding.presets import transfer_seconds
from peers.machine.device import Choice, Device, probe
from swarm.charter.manifest import BLOCK_ELEMENTS, Charter, Mean, Nesterov, Recipe, Reduce, Training
from swarm.errors import DataError, UsageError
from swarm.text.escaping import shell_word

DEFAULTS, RELEASE_0_9, RELEASE_0_8, CEILING = "defaults", "0.9", "0.8", "averaged in every step"
PUBLIC, MISSING, UNEQUAL, NIGHTS = "public run's rounds", "a third missing", "speeds 1 to 10", "1 by day, 50 by night"
LATE, CONTIGUOUS = "a whole step late", "contiguous fragments"
OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
"""Of the baselines, with their titles."""
USUAL_PEERS, MANY_PEERS, _NIGHT_PEERS = 8, 32, 50
SLOW_PEERS = {1: 8, 2: 20, USUAL_PEERS: 8}
"""By the number of usual peers, the slow ones that join them."""
_SLOW = 0.1
_FASTEST = 10.0
"""In the public run, as a multiple of the slowest peer. Speeds between them are even in their logarithm."""
_PUBLIC_PARAMETERS, LINK_MBIT = 10**9, 20.0
_SENDING = 3.2
"""The time until a round's result arrives, in `transfer_seconds`, with four of five peers behind NAT."""
_CHUNKS_A_FRAGMENT, _LONGER_CHUNKS = 8, 5
_LONG_WARM_UP = 2**30
"""These runs are so short that the product ends the warm-up by its share of the tokens."""
_RECIPE_0_8, _RATE_0_8 = Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=1.0), 2e-3
"""Release 0.8's `found` wrote these for every size."""
_OUTER_0_9 = Nesterov(lr=1.8, momentum=0.0, full_lr_peers=8)
_PIECE_BYTES, _HELD_OUT_EVERY = 2048, 20

Shape = tuple[int, int, int]
"""The parameters of a trained model, and the sequences and the length of one peer's batch."""


@dataclass(frozen=True, kw_only=True)
class Setting:
    """All that the trainings of one measurement share."""

    task: Task
    corpus: str
    defaults: Charter
    """The charter of `found`."""
    release_0_8: Charter
    """Its charter in release 0.8, with the same steps and delay."""
    rounds: int
    delay_steps: int

    @classmethod
    def of(cls, size: Size, languages: Sequence[str], say: ProgressLog, device: str = "cpu") -> Self:
        """For a new model. Raises like `corpus_with`."""
        corpus = corpus_with(languages, say)
        train, held_out = ([paths[language] for language in languages] for paths in (corpus.train, corpus.held_out))
        if size.outer_steps:
            train, held_out = map(list, zip(*map(_split, train), strict=True))
        task = ByteTask(
            size=size,
            train=tuple(map(str, train)),
            held_out=tuple(map(str, held_out)),
            text_digest=hashlib.sha256(b"".join(path.read_bytes() for path in train + held_out)).hexdigest(),
            device=device,
        )
        shape = size.parameters, size.batch_size, size.sequence_length
        return cls.scaled_down(
            task, corpus.source, lambda each: charters.founded_charter(each, LINK_MBIT), shape, size.steps
        )

    @classmethod
    def scaled_down(cls, task: Task, corpus: str, found: Callable[[int], Charter], shape: Shape, steps: int) -> Self:
        """`found` gets a number of parameters, and returns what `tapestry found` writes for it."""
        public = found(_PUBLIC_PARAMETERS)
        round_s = public.training.round_seconds
        round_steps = max(1, round(round_s / step_seconds(public)))
        away = min(1.0, _SENDING * transfer_seconds(public, LINK_MBIT) / round_s)
        inner_0_8 = Training(inner_lr=_RATE_0_8, recipe=_RECIPE_0_8)
        return cls(
            task=task,
            corpus=corpus,
            defaults=_scaled_down(public, found(shape[0]).training, shape, round_steps),
            release_0_8=_scaled_down(
                charters.charter_of_release_0_8(_PUBLIC_PARAMETERS), inner_0_8, shape, round_steps
            ),
            rounds=max(1, steps // round_steps),
            delay_steps=math.ceil(away * round_steps),
        )

    def paced(self, peers: int, steps: int, inner_steps: int) -> tuple[Charter, Swarm]:
        """Equal peers that each make `steps`, and about `inner_steps` between syncs.

        Results are late by the usual share of that interval. A round needs a step, so it may take fewer fragments.
        """
        usual = self.defaults.training
        fragments = min(usual.fragments, inner_steps)
        training = replace(usual, inner_steps=inner_steps // fragments * fragments, fragments=fragments)
        delay_steps = self.delay_steps * training.inner_steps / usual.inner_steps
        swarm = Swarm(speeds=(1.0,) * peers, rounds=max(1, steps // training.round_steps), delay_steps=delay_steps)
        # Guards cost time for each chunk and peer, which would outweigh so few steps.
        reduce = replace(self.defaults.reduce, chunk_elements=_LONGER_CHUNKS * self.defaults.reduce.chunk_elements)
        return replace(self.defaults, training=training, reduce=reduce), swarm

    def swarm(self, peers: int) -> Swarm:
        """So many equal peers."""
        return Swarm(speeds=(1.0,) * peers, rounds=self.rounds, delay_steps=self.delay_steps)

    def job(self, charter: Charter, swarm: Swarm, seed: int) -> SwarmJob:
        return SwarmJob(task=replace(self.task, seed=seed), charter=charter, swarm=replace(swarm, seed=seed))

    def baseline(self, optimizer: str, replicas: float, rate: float, seed: int) -> BaselineJob:
        """Data-parallel training with the recipe of the defaults, but for its optimizer and rate."""
        usual = self.defaults.training
        training = replace(usual, inner_lr=rate, recipe=replace(usual.recipe, optimizer=optimizer))
        training = replace(training, inner_steps=1, fragments=1, round_seconds=1.0)  # other rounds, same cached result
        steps = self.rounds * usual.round_steps
        return BaselineJob(task=replace(self.task, seed=seed), training=training, replicas=replicas, steps=steps)

    def described(self, device: Device, pool: Pool, seeds: Sequence[int], words: Sequence[str]) -> dict[str, Any]:
        """The fields of `report.Common` but for the machine, after the trainings. `words` are the command's options."""
        return {
            "commit": current_commit(),
            "command": " ".join(["tapestry bench scaling", *words]),
            "device": device.name,
            "corpus": self.corpus,
            "seeds": tuple(seeds),
            "parameters": self.defaults.model.parameters,
            "rounds": self.rounds,
            "delay_steps": self.delay_steps,
            "training": self.defaults.training,
            "outer": self.defaults.outer,
            "reduce": self.defaults.reduce,
            "cpu_s": sum(one.cpu_s for one in pool.trained + pool.cached),
        }


@dataclass(frozen=True)
class Row:
    name: str
    charter: Charter
    swarm: Swarm
    searches_rate: bool = False


def with_slow(peers: int) -> str:
    """The name of the row in which slow peers join so many."""
    return f"{peers} plus {SLOW_PEERS[peers]} at a tenth of the speed"


def with_0_9(name: str) -> str:
    """The name of the row that differs only in having the recipe of release 0.9."""
    return RELEASE_0_9 if name == DEFAULTS else f"{name}, {RELEASE_0_9}"


def short_rows(setting: Setting, peers: int) -> Iterator[Row]:
    """The rows that belong to a number of usual peers. All have the same rounds."""
    defaults, equal = setting.defaults, setting.swarm(peers)
    yield from _with_both_recipes(DEFAULTS, defaults, equal)
    yield Row(RELEASE_0_8, setting.release_0_8, equal)
    if peers == USUAL_PEERS:
        yield Row(f"{RELEASE_0_8}, best rate", setting.release_0_8, equal, searches_rate=True)
        yield Row(MISSING, defaults, replace(equal, missing_share=1 / 3))
        yield Row(UNEQUAL, defaults, _unequal(equal))
    if peers in SLOW_PEERS:
        # The usual peers come first, so they have the same batches as without the slow ones.
        yield Row(with_slow(peers), defaults, replace(equal, speeds=equal.speeds + (_SLOW,) * SLOW_PEERS[peers]))


def long_rows(setting: Setting, size: Size, is_rough: bool, peers: int) -> Iterator[Row]:
    """The same for a long setting, where all have the same tokens. `is_rough` adds harder conditions."""
    steps, usual = max(1, size.steps // peers), setting.defaults.training
    defaults, equal = setting.paced(peers, steps, max(1, steps // size.outer_steps))
    yield from _with_both_recipes(DEFAULTS, defaults, equal)
    if peers == USUAL_PEERS:
        yield Row(CEILING, _in_every_step(defaults, peers), replace(equal, rounds=steps, delay_steps=0))
        yield from _with_both_recipes(PUBLIC, *setting.paced(peers, steps, usual.inner_steps))
    if peers == USUAL_PEERS and is_rough:
        missing = replace(equal, missing_share=1 / 3, rounds=equal.rounds * 3 // 2)
        yield from _with_both_recipes(MISSING, defaults, missing)
        yield from _with_both_recipes(UNEQUAL, defaults, _unequal(equal))
        training = replace(defaults.training, fragment_layout="contiguous")
        yield Row(CONTIGUOUS, replace(defaults, training=training), equal)
    if peers == MANY_PEERS and is_rough:
        yield from _with_both_recipes(LATE, defaults, replace(equal, delay_steps=math.ceil(equal.delay_steps)))
        charter, crowd = setting.paced(_NIGHT_PEERS, steps, usual.fragments)
        nights = replace(crowd, has_nights=True)
        made = accumulate(len(nights.present(number)) for number in count(1))
        rounds = next(number for number, so_far in enumerate(made, 1) if so_far >= size.steps)
        yield from _with_both_recipes(NIGHTS, charter, replace(nights, rounds=rounds))


def _with_both_recipes(name: str, charter: Charter, swarm: Swarm) -> tuple[Row, Row]:
    return Row(name, charter, swarm), Row(with_0_9(name), replace(charter, outer=_OUTER_0_9), swarm)


def _unequal(equal: Swarm) -> Swarm:
    peers = len(equal.speeds)
    spread = [_FASTEST ** (peer / (peers - 1)) for peer in range(peers)]
    return replace(equal, speeds=tuple(round(peers * speed / sum(spread), 3) for speed in spread))


def _in_every_step(charter: Charter, peers: int) -> Charter:
    """The exact mean of all weights after each step. Peers cannot drift apart, so the inner rate replaces momentum."""
    usual = charter.training
    rate, decay = round_to_two_digits(usual.inner_lr * peers), usual.inner_weight_decay / (2 * peers)
    return replace(
        charter,
        training=replace(usual, inner_steps=1, fragments=1, inner_lr=rate, inner_weight_decay=decay),
        outer=Nesterov(lr=1.0, momentum=0.0),
        reduce=Reduce(codec="float32"),
        aggregation=Mean(),
    )


def _split(path: Path) -> tuple[Path, Path]:
    """Files with a text's training part and its held-out part. The demo's held-out text is of another kind."""
    text = path.read_bytes()
    pieces = [text[start : start + _PIECE_BYTES] for start in range(0, len(text), _PIECE_BYTES)]
    held_out = b"".join(pieces[::_HELD_OUT_EVERY])
    del pieces[::_HELD_OUT_EVERY]
    files = tuple(cache_folder() / f"{hashlib.sha256(text).hexdigest()}.{part}" for part in ("train", "held_out"))
    try:
        cache_folder().mkdir(parents=True, exist_ok=True)
        for file, content in zip(files, (b"".join(pieces), held_out), strict=True):
            if not file.exists() or file.read_bytes() != content:  # another measurement may be reading it
                file.write_bytes(content)
    except OSError as error:
        raise DataError(f"the cache {cache_folder()} cannot be used: {error.strerror or error}") from None
    return files[0], files[1]


def cache_folder() -> Path:
    """Where finished trainings are kept."""
    return default_cache() / "scaling"


def corpus_with(languages: Sequence[str], say: ProgressLog) -> Corpus:
    """The demo's text. Raises DataError if none can be had, and UsageError for a language that it lacks."""
    corpus = prepare(default_cache(), say)
    if unknown := [language for language in languages if language not in corpus.train]:
        raise UsageError(f"--language: the text has no {unknown[0]}: take {', '.join(corpus.train)}")
    return corpus


def device_for(size: str, on: Choice | None) -> Device:
    """By default an accelerator for the size "full", and else the processor. Raises TapestryError."""
    device = probe(on or ("auto" if size == "full" else "cpu"))
    if size == "full" and device.kind == "cpu" and on != "cpu":
        raise UsageError("--full is for GPUs, and torch sees none: take --size large, or wait days with --device cpu")
    return device


def pool_on(device: Device, say: ProgressLog) -> Pool:
    say(f"finished trainings are kept in {cache_folder()}, so an interrupted run goes on where it was")
    return Pool(say, cache_folder(), None if device.kind == "cpu" else 1)


def options(size: str | None, on: Choice | None, **repeated: tuple[Sequence[object], Sequence[object]]) -> list[str]:
    """The options that repeat a measurement. Those in `repeated` come with their values and their defaults."""
    words = (
        [f"--size {size}"] * (size not in (None, "full"))
        + ["--full"] * (size == "full")
        + [f"--device {on}"] * bool(on)
    )
    return words + [
        f"--{name} {shell_word(str(one))}"
        for name, (given, usual) in repeated.items()
        if tuple(given) != usual
        for one in given
    ]


def _scaled_down(public: Charter, inner: Training, shape: Shape, round_steps: int) -> Charter:
    """The rounds of a large run, for a model of this size with that inner optimizer."""
    parameters, batch_size, sequence_length = shape
    fragments, block = public.training.fragments, max(BLOCK_ELEMENTS.values())
    training = replace(
        public.training,
        inner_steps=round_steps * fragments,
        batch_size=batch_size,
        sequence_length=sequence_length,
        inner_lr=inner.inner_lr,
        inner_weight_decay=inner.inner_weight_decay,
        recipe=replace(inner.recipe, warmup_steps=_LONG_WARM_UP),
    )
    chunk_elements = block * max(1, parameters // (fragments * _CHUNKS_A_FRAGMENT * block))
    return replace(
        public,
        model=replace(public.model, parameters=parameters),
        training=training,
        reduce=replace(public.reduce, chunk_elements=chunk_elements),
    )
