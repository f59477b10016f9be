"""The result of `tapestry bench scaling --adopt`, and its form for people."""

import math
from collections.abc import Iterator, Sequence

import msgspec
from rich.table import Table

from benchmarks.harness import Machine
from benchmarks.scaling.worth import Worth
from swarm.charter.manifest import Outer, Reduce, Training

HEADER = ("training", "peers", "inner optimizer", "new text", "replayed text", "old text", "worth")
_NAMES = {"adamw": "AdamW", "muon": "Muon"}


class Losses(msgspec.Struct, frozen=True):
    """On held-out text, in nats a token. None stands for a training that has diverged."""

    old: float | None
    replay: float | None
    new: float | None


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """One swarm, or one data-parallel training."""

    name: str
    peers: int
    optimizer: str
    rate: float
    seeds: tuple[Losses, ...]
    worth: Worth | None = None
    """Data-parallel replicas with the better optimizer that learn as much of the new text, and forget no more of the
    old. From the seeds' mean losses. Only for the defaults, with several peers that have learnt the new text."""
    worth_against_adamw: Worth | None = None


class Document(msgspec.Struct, frozen=True, kw_only=True):
    commit: str
    machine: Machine
    command: str
    device: str
    model: str
    parameters: int
    """That are trained."""
    vocabulary: int
    corpus: str
    language: str
    replay_share: float
    seeds: tuple[int, ...]
    rounds: int
    delay_steps: int
    training: Training
    outer: Outer
    reduce: Reduce
    """These three tables are those of the defaults' charter."""
    original: Losses
    results: tuple[Result, ...]
    baselines: tuple[Result, ...]
    cpu_s: float
    """Of all trainings, also of those that came from the cache."""


def rows(document: Document, results: Sequence[Result]) -> Iterator[tuple[str, ...]]:
    """The rows under `HEADER`."""
    for row in results:
        changes = (_change(document.original, row.seeds, text) for text in ("new", "replay", "old"))
        yield row.name, str(row.peers), f"{_NAMES[row.optimizer]}, {row.rate:g}", *changes, str(row.worth or "")


def setting_text(document: Document) -> str:
    """The model, the text and the rounds, in three sentences."""
    training, seeds = document.training, ", ".join(map(str, document.seeds))
    return (
        f"{document.model.partition('@')[0]}, {document.parameters:,} parameters with {document.vocabulary:,} tokens; "
        f"new text in {document.language}, {100 * document.replay_share:g} % replay; "
        f"seed{'s' * (len(document.seeds) > 1)} {seeds}. "
        f"{document.rounds} rounds of {training.round_steps} steps of {training.batch_size} x "
        f"{training.sequence_length} tokens, {training.fragments} fragments, {document.reduce.codec}, "
        f"results {document.delay_steps} steps late. "
        "The figures are changes of the held-out loss."
    )


def lines(document: Document) -> list[object]:
    """The setting, and one table of swarms and baselines."""
    table = Table(*HEADER, title="continued pre-training, simulated")
    for cells in rows(document, document.results + document.baselines):
        table.add_row(*cells)
    meaning = "Worth: the data-parallel replicas that learn as much of the new text, and forget no more of the old."
    return [setting_text(document), table, meaning]


def _change(original: Losses, seeds: Sequence[Losses], text: str) -> str:
    """The mean of the seeds, and the greatest distance of one from it."""
    percents = [100 * ((getattr(one, text) or math.inf) / getattr(original, text) - 1) for one in seeds]
    mean = sum(percents) / len(percents)
    if math.isinf(mean):
        return "diverged"
    return f"{mean:+.1f}" + f" ± {max(abs(one - mean) for one in percents):.1f}" * (len(seeds) > 1) + " %"
