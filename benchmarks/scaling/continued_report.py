"""The result of `tapestry bench scaling --adopt`, and the table that presents it.

The table shows how each training changed the original model's held-out loss on three texts: the new one, the replayed
one, and an old one that reveals forgetting. `continued_task.py` describes them.
"""

import math
from collections.abc import Iterator, Sequence

import msgspec

from benchmarks.report import table
from benchmarks.scaling.report import CommonFields
from benchmarks.scaling.setting import OPTIMIZERS
from benchmarks.scaling.worth import Worth

HEADER = ("training", "peers", "inner optimizer", "new text", "replayed text", "old text", "worth")


class Losses(msgspec.Struct, frozen=True):
    """The held-out loss on each text, in nats per token. None means that the training diverged."""

    old: float | None
    replay: float | None
    new: float | None


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one swarm or one data-parallel training."""

    name: str
    peers: int
    optimizer: str
    rate: float
    seeds: tuple[Losses, ...]
    worth: Worth | None = None
    """The number of data-parallel replicas, with the better optimizer, that learn as much of the new text and forget no
    more of the old. It is computed from the seeds' mean losses, and only for swarms of several peers with the default
    hyperparameters that improved on the new text."""
    worth_against_adamw: Worth | None = None


class Document(CommonFields, frozen=True, kw_only=True):
    """The result of `tapestry bench scaling --adopt`."""

    model: str
    vocabulary: int
    language: str
    replay_share: float
    original: Losses
    """The losses of the model before any training."""
    results: tuple[Result, ...]
    baselines: tuple[Result, ...]


def rows(document: Document, results: Sequence[Result]) -> Iterator[tuple[str, ...]]:
    """Format results as rows under `HEADER`."""
    for row in results:
        optimizer = f"{OPTIMIZERS[row.optimizer]}, {row.rate:g}"
        changes = [_format_change(document.original, row.seeds, text) for text in ("new", "replay", "old")]
        worth = "" if row.worth is None else str(row.worth)
        yield row.name, str(row.peers), optimizer, *changes, worth


def setting_text(document: Document) -> str:
    """Describe the model, the text and the rounds in three sentences."""
    return (
        f"{document.model.partition('@')[0]}, {document.parameters:,} parameters with {document.vocabulary:,} tokens; "
        f"new text in {document.language}, {100 * document.replay_share:g} % replay; "
        f"{document.seeds_and_rounds('tokens')} The figures are changes of the held-out loss."
    )


def lines(document: Document) -> list[object]:
    """Format the result for the terminal: the setting, and one table of swarms and baselines."""
    all_rows = rows(document, document.results + document.baselines)
    results_table = table(HEADER, all_rows, title="continued pre-training, simulated")
    legend = "Worth: the data-parallel replicas that learn as much of the new text, and forget no more of the old."
    return [setting_text(document), results_table, legend]


def _format_change(original: Losses, seeds: Sequence[Losses], text: str) -> str:
    """Format the change of the loss on one text, as the seeds' mean and their largest distance from it."""
    percents: list[float] = []
    for losses in seeds:
        loss = getattr(losses, text) or math.inf  # None means that the training diverged
        percents.append(100 * (loss / getattr(original, text) - 1))

    mean = sum(percents) / len(percents)
    if math.isinf(mean):
        return "diverged"
    if len(seeds) == 1:
        return f"{mean:+.1f} %"
    max_distance = max(abs(percent - mean) for percent in percents)
    return f"{mean:+.1f} ± {max_distance:.1f} %"
