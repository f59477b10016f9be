"""The result of `tapestry bench scaling --adopt`, and its form for people."""

import math
from collections.abc import Iterator, Sequence

import msgspec

from benchmarks.report import table
from benchmarks.scaling.report import Common
from benchmarks.scaling.setting import OPTIMIZERS
from benchmarks.scaling.worth import Worth

HEADER = ("training", "peers", "inner optimizer", "new text", "replayed text", "old text", "worth")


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


class Document(Common, frozen=True, kw_only=True):
    model: str
    vocabulary: int
    language: str
    replay_share: float
    original: Losses
    results: tuple[Result, ...]
    baselines: tuple[Result, ...]


def rows(document: Document, results: Sequence[Result]) -> Iterator[tuple[str, ...]]:
    """The rows under `HEADER`."""
    for row in results:
        changes = (_change(document.original, row.seeds, text) for text in ("new", "replay", "old"))
        yield row.name, str(row.peers), f"{OPTIMIZERS[row.optimizer]}, {row.rate:g}", *changes, str(row.worth or "")


def setting_text(document: Document) -> str:
    """The model, the text and the rounds, in three sentences."""
    return (
        f"{document.model.partition('@')[0]}, {document.parameters:,} parameters with {document.vocabulary:,} tokens; "
        f"new text in {document.language}, {100 * document.replay_share:g} % replay; "
        f"{document.seeds_and_rounds('tokens')} The figures are changes of the held-out loss."
    )


def lines(document: Document) -> list[object]:
    """The setting, and one table of swarms and baselines."""
    both = table(
        HEADER, rows(document, document.results + document.baselines), title="continued pre-training, simulated"
    )
    meaning = "Worth: the data-parallel replicas that learn as much of the new text, and forget no more of the old."
    return [setting_text(document), both, meaning]


def _change(original: Losses, seeds: Sequence[Losses], text: str) -> str:
    """The mean of the seeds, and the greatest distance of one from it."""
    percents = [100 * ((getattr(one, text) or math.inf) / getattr(original, text) - 1) for one in seeds]
    mean = sum(percents) / len(percents)
    if math.isinf(mean):
        return "diverged"
    return f"{mean:+.1f}" + f" ± {max(abs(one - mean) for one in percents):.1f}" * (len(seeds) > 1) + " %"
