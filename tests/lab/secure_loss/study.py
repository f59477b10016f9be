"""Trains a tiny byte-level Llama as a consortium whose members have different text, with all of them in one process.

The charter is the one that `found` plans for members, with the rounds of clusters scaled down: contiguous fragments,
AdamW and the adaptive outer step. A *pass* is one round for each fragment. With one seed, all trainings have the same
initial weights and the same batches, so their losses can be compared in pairs.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

import numpy as np
from msgspec.structs import replace

from benchmarks.curves.setup import Setup
from benchmarks.curves.training import Texts, write_texts
from benchmarks.home.charters import draft
from benchmarks.scaling.jobs import SIZES
from benchmarks.scaling.training import Batch, Trainers, wrap_as_replicas
from peers.data.batches import ByteSampler, own_seed
from peers.demo.text.store import Corpus
from peers.founding.members import preset_for_members, with_members
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from peers.training.learning_rate import share_at
from swarm.chain.run import Run
from swarm.charter.manifest import WARM_UP_SHARE, Charter, SecureSum
from swarm.diloco.algorithm import DiLoCo, Replica
from tests.lab.secure_loss.sums import SecureDiLoCo

SIZE = replace(SIZES["long"], batch_size=4)
FRAGMENTS = 4
ROUND_STEPS = 4
DELAY_STEPS = 3
"""The steps that a sum takes. Trainers that wait for it idle for 3/7 of their time, near the most that is predicted for
clusters. `found` plans a cluster's rounds so that a sum takes at most four fifths of one."""
PASSES = 42
PASSES_OF_WAITING = PASSES * ROUND_STEPS // (ROUND_STEPS + DELAY_STEPS)
"""The passes that trainers who wait finish in the time of `PASSES`."""
LANGUAGES = {
    4: ("de", "fr", "vi", "ko"),
    16: ("de",) * 5 + ("fr",) * 4 + ("id",) * 4 + ("vi", "ja", "ko"),
}
"""Each member's language, by the number of members. A member that is alone with its script is the hard case, because
its update is far larger than the mean, which sets the ranges."""
_GROUP_SIZE = 16
_WINDOWS_AT_ONCE = 128


@dataclass(frozen=True)
class Outcome:
    """The end of one training."""

    bits_by_language: tuple[float, ...]
    """The Shared Base's bits per byte on each held-out text."""
    clipped_share: float | None = None
    """The share of all sent elements that secure sums have clipped."""
    error_share: float | None = None
    """The distance of a secure sum's result from the true mean, as a share of its length, averaged over the rounds."""


def write_member_texts(corpus: Corpus, members: int, folder: Path) -> Texts:
    """Return a training file for each member, and a held-out text for each language. No two members share any text."""
    languages = LANGUAGES[members]
    distinct = tuple(dict.fromkeys(languages))
    whole = write_texts(corpus, Setup(languages=distinct), folder)

    files: list[Path] = []
    for language, path in zip(distinct, whole.train, strict=True):
        text = path.read_bytes()
        speakers = languages.count(language)
        share_bytes = len(text) // speakers
        for index in range(speakers):
            file = folder / f"{language}-{index + 1}-of-{speakers}.txt"
            file.write_bytes(text[index * share_bytes : (index + 1) * share_bytes])
            files.append(file)
    return Texts(train=tuple(files), held_out=whole.held_out)


def secure_charter(members: int, passes: int) -> Charter:
    """Return the charter of a secure run whose warm-up and decay are planned for this many passes."""
    inner_steps = FRAGMENTS * ROUND_STEPS
    steps = passes * inner_steps
    typed = RunOptions(
        aggregation="secure_sum",
        inner_optimizer="adamw",
        batch_size=SIZE.batch_size,
        sequence_length=SIZE.sequence_length,
        inner_steps=inner_steps,
        tokens=SIZE.tokens_in(members * steps),
        warmup_steps=members * int(WARM_UP_SHARE * steps),
    )
    options = with_members(typed, {f"member-{index}": "DE" for index in range(members)}, ())
    drafted = replace(draft(SIZE.parameters), members=options.members, aggregation=SecureSum(group_size=_GROUP_SIZE))
    planned = preset_for_members(HOME_LINKS).complete(drafted, options)
    assert isinstance(planned.aggregation, SecureSum)

    # So small a model would be a single chunk. With one block in each chunk, it can be cut into fragments.
    reduce = replace(planned.reduce, chunk_elements=planned.aggregation.block_elements)
    return replace(planned, training=replace(planned.training, fragments=FRAGMENTS), reduce=reduce)


def train(charter: Charter, texts: Texts, *, seed: int, passes: int, delay_steps: int) -> Outcome:
    """Train the byte-level model under a charter, and score it."""
    training = charter.training
    model: Any = build(SIZE.config_json, seed)
    streams = [
        ByteSampler([path], training.batch_size, training.sequence_length, own_seed(seed, path.name)).batches(1)
        for path in texts.train
    ]
    diloco = train_members(model, charter, streams, seed=seed, passes=passes, delay_steps=delay_steps)

    window = training.sequence_length
    bits = tuple(bits_per_byte(model, text, window, len(text), _WINDOWS_AT_ONCE) for text in texts.held_out)
    return outcome_of(diloco, bits)


def train_members(
    model: Any, charter: Charter, streams: Sequence[Iterator[Batch]], *, seed: int, passes: int, delay_steps: int
) -> DiLoCo:
    """Train under a charter, with secure sums if it has them, and leave the last Shared Base in the model.

    Each member has one of the `streams`. With a delay of 0, trainers wait for each round.
    """
    training = replace(charter.training, waits=not delay_steps)
    run = Run(replace(charter, training=training))
    members = range(len(streams))
    trainers = Trainers(model, training, len(members))
    replicas = wrap_as_replicas(trainers, [1.0] * len(members))
    step_tokens = len(members) * training.batch_size * training.sequence_length
    steps = 0

    def inner_step(round_number: int, _replicas: Sequence[Replica]) -> None:
        nonlocal steps
        step_of_round = steps % training.round_steps
        earlier_tokens = step_tokens * (steps - step_of_round)
        share = share_at(training, charter.lr_decay, round_number, step_of_round, earlier_tokens)
        batches = [next(stream) for stream in streams]
        trainers.step(members, batches, share * training.inner_lr, outer=diloco.step)
        steps += 1

    base_N = replicas[0].weights()
    arguments: dict[str, Any] = {"run": run, "base_N": base_N, "replicas": replicas, "inner_step": inner_step}
    if run.secure is None:
        diloco = DiLoCo(**arguments, delay_steps=delay_steps)
    else:
        diloco = SecureDiLoCo(**arguments, delay_steps=delay_steps, random=np.random.default_rng(seed))
    for number in range(1, passes * training.fragments + 1):
        diloco.round(number, replicas)
    diloco.outer_step()
    load_vector(model, base_N)
    return diloco


def outcome_of(diloco: DiLoCo, bits_by_language: tuple[float, ...]) -> Outcome:
    """Return a training's scores, together with the figures of its secure sums if it had them."""
    if not isinstance(diloco, SecureDiLoCo):
        return Outcome(bits_by_language)
    return Outcome(bits_by_language, diloco.clipped_elements / diloco.sent_elements, mean(diloco.errors))
