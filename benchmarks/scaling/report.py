"""The result of `tapestry bench scaling`, its bars, its tables and its plot."""

from collections.abc import Iterator, Sequence
from statistics import mean
from typing import Any

import msgspec
from rich.box import SIMPLE_HEAD

from benchmarks.harness import Machine
from benchmarks.report import INK, MUTED, changes_percent, png, table
from benchmarks.scaling.jobs import Size
from benchmarks.scaling.setting import (
    DEFAULTS,
    OPTIMIZERS,
    RELEASE,
    RELEASE_AT_BEST,
    SLOW_PEERS,
    USUAL_PEERS,
    with_slow,
)
from benchmarks.scaling.worth import Bound, Tried, Worth, is_bracketed
from peers.founding.recipe import MOST_EPOCHS
from swarm.charter.manifest import Outer, Reduce, Training, Weights

_MANY_PEERS = 32
_GAIN = 1.5
_AIMS = {USUAL_PEERS: 6.0, _MANY_PEERS: 16.0}
_BAR_SEEDS, _BAR_OUTER_STEPS = 3, 20
_BLUE, _ORANGE = "#1f6fd0", "#d9730d"
_LINES = (
    (DEFAULTS, "today's defaults", _BLUE, "o"),
    (RELEASE, "release 0.8", _ORANGE, "o"),
    (RELEASE_AT_BEST, "release 0.8 at its best rate", _ORANGE, "D"),
)


class OfSeed(msgspec.Struct, frozen=True):
    seed: int
    bits_per_byte: float
    worth: Worth
    """The lesser of the two below."""
    adamw: Worth
    muon: Worth


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """One swarm. Loss and worth are means of the seeds."""

    name: str
    peers: int
    bits_per_byte: float
    """Of the last Shared Base, on held-out text."""
    worth: float
    """Data-parallel replicas with the better optimizer that reach this loss in as many steps."""
    worth_bound: Bound
    worth_against_adamw: float
    adamw_bound: Bound
    total_speed: float
    """Data-parallel replicas that train on as many tokens."""
    optimizer: str
    rate: float
    tried: tuple[Tried, ...]
    """Rates with the first seed; empty if the rate is the charter's."""
    seeds: tuple[OfSeed, ...]


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """Data-parallel training at its best rate."""

    optimizer: str
    replicas: float
    """Below 1, a share of one replica's batch."""
    rate: float
    is_bracketed: bool
    tried: tuple[Tried, ...]
    """With the first seed."""
    bits_per_byte: dict[int, float]
    """By seed, for the seeds that needed it."""


class Bar(msgspec.Struct, frozen=True):
    text: str
    figure: str
    is_met: bool
    """By every seed."""


class Common(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that the document has with and without `--adopt`."""

    commit: str
    machine: Machine
    command: str
    device: str
    corpus: str
    seeds: tuple[int, ...]
    parameters: int
    """That are trained."""
    rounds: int
    delay_steps: int
    training: Training
    outer: Outer
    reduce: Reduce
    """The tables are those of the defaults' charter."""
    cpu_s: float
    """Of all trainings, also of those that came from the cache."""

    def seeds_and_rounds(self, unit: str) -> str:
        """In words; `unit` is that of a sequence."""
        training = self.training
        return (
            f"seed{'s' * (len(self.seeds) > 1)} {', '.join(map(str, self.seeds))}. "
            f"{self.rounds} rounds of {training.round_steps} steps of {training.batch_size} x "
            f"{training.sequence_length} {unit}, {training.fragments} fragments, {self.reduce.codec}, "
            f"results {self.delay_steps} steps late."
        )


class Document(Common, frozen=True, kw_only=True):
    languages: tuple[str, ...]
    text_bytes: int
    size: Size
    weights: Weights
    results: tuple[Result, ...]
    baselines: tuple[Baseline, ...]
    bars: tuple[Bar, ...]
    trainings: int
    cached_trainings: int


def bars(results: Sequence[Result]) -> tuple[Bar, ...]:
    """The bars whose rows were measured."""
    return tuple(_bars({(one.name, one.peers): one for one in results}))


def _bars(rows: dict[tuple[str, int], Result]) -> Iterator[Bar]:
    if usual := rows.get((DEFAULTS, USUAL_PEERS)):
        pairs = [(a.worth, b.worth) for a, b in zip(usual.seeds, rows[RELEASE, USUAL_PEERS].seeds, strict=True)]
        gains = [ours.replicas / theirs.replicas for ours, theirs in pairs]
        is_sure = all(ours.bound != "at most" and theirs.bound != "at least" for ours, theirs in pairs)
        text = f"{USUAL_PEERS} peers have at least {_GAIN} times the worth that they had with 0.8"
        bounded = ", from bounds" * any(one.bound for pair in pairs for one in pair)
        yield Bar(text, f"{_spread(gains, '.2f')} times{bounded}", is_sure and min(gains) >= _GAIN)
        if many := rows.get((DEFAULTS, _MANY_PEERS)):
            changes = _changes(many, usual)
            yield Bar(f"{_MANY_PEERS} peers beat {USUAL_PEERS}", f"loss {_spread(changes, '+.2f')} %", max(changes) < 0)
    for peers, aim in _AIMS.items():
        if row := rows.get((DEFAULTS, peers)):
            is_met = all(one.worth.replicas >= aim and one.worth.bound != "at most" for one in row.seeds)
            yield Bar(f"aim: {peers} peers are worth {aim:g}", worth_text(row), is_met)
    for peers, slow in SLOW_PEERS.items():
        if row := rows.get((with_slow(peers), peers + slow)):
            changes = _changes(row, rows[DEFAULTS, peers])
            yield Bar(f"{row.name} are no worse than {peers}", f"loss {_spread(changes, '+.2f')} %", max(changes) <= 0)


def _changes(row: Result, other: Result) -> list[float]:
    """Each seed's loss beside the other row's, in per cent."""
    return changes_percent(*([one.bits_per_byte for one in each.seeds] for each in (row, other)))


def _spread(values: Sequence[float], form: str) -> str:
    return f"{mean(values):{form}}" + f" ({min(values):{form}} to {max(values):{form}})" * (len(set(values)) > 1)


def worth_text(row: Result) -> str:
    """The worth, with its bound and the range of the seeds."""
    replicas = [one.worth.replicas for one in row.seeds]
    return f"{row.worth_bound} {_spread(replicas, '.1f' if row.worth >= 10 else '.2f')}".strip()


HEADER = ("swarm", "peers", "total speed", "inner optimizer", "bits per byte", "worth", "against AdamW")


def cells(row: Result) -> tuple[str, ...]:
    """A row under `HEADER`."""
    inner, adamw = f"{OPTIMIZERS[row.optimizer]}, {row.rate:g}", Worth(row.worth_against_adamw, row.adamw_bound)
    figures = f"{row.bits_per_byte:.3f}", worth_text(row), str(adamw)
    return row.name, str(row.peers), f"{row.total_speed:.3g}", inner, *figures


def setting_text(document: Document) -> str:
    """Model, text and rounds, in two sentences."""
    languages = ", ".join(document.languages)
    return f"{document.parameters:,} parameters; text in {languages}; {document.seeds_and_rounds('bytes')}"


def _baseline_cells(one: Baseline) -> tuple[str, ...]:
    bits, tried = f"{mean(one.bits_per_byte.values()):.3f}", f"{one.tried[0].rate:g} to {one.tried[-1].rate:g}"
    return OPTIMIZERS[one.optimizer], f"{one.replicas:g}", f"{one.rate:g}", bits, tried


def lines(document: Document) -> list[object]:
    """The baselines, the swarms, and the bars."""
    header = ("optimizer", "replicas", "best rate", "bits per byte", "rates tried")
    baselines = table(header, map(_baseline_cells, document.baselines), title="data-parallel", box=SIMPLE_HEAD)
    swarms = table(HEADER, map(cells, document.results), title="swarms, simulated", box=SIMPLE_HEAD, padding=0)
    verdicts = [f"{'met   ' if bar.is_met else 'MISSED'} {bar.text}: {bar.figure}" for bar in document.bars]
    meaning = "Worth: the data-parallel replicas with the better optimizer that reach the same loss in as many steps."
    return [setting_text(document), baselines, swarms, meaning, *verdicts, *_caveats(document)]


def _caveats(document: Document) -> Iterator[str]:
    training = document.training
    if document.bars and len(document.seeds) < _BAR_SEEDS:
        yield f"The bars are meant for {_BAR_SEEDS} seeds: repeat --seed."
    if document.bars and document.rounds < _BAR_OUTER_STEPS * training.fragments:
        yield f"The bars are meant for at least {_BAR_OUTER_STEPS} outer steps a fragment, and this run has fewer."
    searches = [one.tried for one in (*document.baselines, *document.results) if one.tried]
    if open_ended := sum(not is_bracketed(tried) for tried in searches):
        yield f"In {open_ended} searches the best rate is the lowest or the highest that was tried."
    most = max([one.total_speed for one in document.results] + [one.replicas for one in document.baselines])
    read_bytes = most * document.rounds * training.round_steps * training.batch_size * training.sequence_length
    if (epochs := read_bytes / document.text_bytes) > MOST_EPOCHS:
        yield f"The largest training reads its text {epochs:.0f} times, which teaches little: repeat --language."


def plot(document: Document) -> bytes:
    """Worth against peers, on logarithmic axes, as PNG."""
    return png(_draw, document, (7.2, 4.6), dpi=160)


def _draw(figure: Any, document: Document) -> None:
    axes = figure.subplots()
    peers = sorted(row.peers for row in document.results if row.name == DEFAULTS)
    ends = [peers[0] / 1.4, peers[-1] * 1.7]
    axes.plot(ends, ends, color=MUTED, linestyle="--", linewidth=1, label="ideal: the same GPUs in one room")
    for name, label, colour, marker in _LINES:
        if rows := [row for row in document.results if row.name == name]:
            _line(axes, rows, label, colour, marker)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    axes.set_xlim(ends)
    axes.margins(y=0.08)
    axes.set_xticks(peers, [str(count) for count in peers])
    axes.yaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.set_xlabel("peers on home links")
    axes.set_ylabel("worth: data-parallel replicas that reach the same loss")
    axes.legend(loc="upper left")
    figure.suptitle("What a swarm is worth", x=0.01, ha="left", color=INK, fontsize=12, fontweight="bold")
    seeds = "one seed" if len(document.seeds) == 1 else f"mean and range of {len(document.seeds)} seeds"
    how = f"Simulated with {document.parameters:,} parameters, against the better of AdamW and Muon; {seeds}"
    axes.set_title(how, loc="left", color=MUTED, fontsize=8.5)


def _line(axes: Any, rows: Sequence[Result], label: str, colour: str, marker: str) -> None:
    peers = [row.peers for row in rows]
    least, most = ([end(one.worth.replicas for one in row.seeds) for row in rows] for end in (min, max))
    style = "-" if len(rows) > 1 else ""
    axes.plot(peers, [row.worth for row in rows], marker + style, color=colour, markersize=4.5, label=label)
    axes.vlines(peers, least, most, color=colour, linewidth=1)
    axes.plot(peers * 2, least + most, "_", color=colour, markersize=8)
    for row in rows:
        text, offset = str(Worth(row.worth, row.worth_bound)), (7, -11)
        axes.annotate(text, (row.peers, row.worth), offset, textcoords="offset points", color=colour, fontsize=8.5)
