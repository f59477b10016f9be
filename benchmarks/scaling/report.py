"""The result of `tapestry bench scaling`, its bars and its tables."""

from collections.abc import Iterator, Sequence
from statistics import mean

import msgspec
from rich.box import SIMPLE_HEAD

from benchmarks.harness import Machine
from benchmarks.report import changes_percent, table
from benchmarks.scaling.jobs import Size
from benchmarks.scaling.setting import (
    CONTIGUOUS,
    DEFAULTS,
    MANY_PEERS,
    OPTIMIZERS,
    PUBLIC,
    RELEASE_0_8,
    SLOW_PEERS,
    USUAL_PEERS,
    with_0_9,
    with_slow,
)
from benchmarks.scaling.worth import Bound, Tried, Worth
from peers.founding.hyperparameters import MAX_EPOCHS
from peers.terminal.figures import format_count
from swarm.charter.manifest import Outer, Reduce, Training, Weights

_GAINS = {(DEFAULTS, USUAL_PEERS): 1.7, (DEFAULTS, MANY_PEERS): 2.0, (PUBLIC, USUAL_PEERS): 1.5}
"""The least worth in a long setting, over that of 0.9's recipe. Other rows must only be no worse."""
_GAIN_OVER_0_8 = 1.5
_AIMS = {USUAL_PEERS: 6.0, MANY_PEERS: 13.0}
_LAYOUT_PERCENT = 0.5
_BAR_SEEDS = 3


class OfSeed(msgspec.Struct, frozen=True):
    seed: int
    bits_per_byte: float
    worth: Worth
    """The lesser of the two below."""
    adamw: Worth
    muon: Worth
    curve: tuple[float, ...] = ()
    """Bits per byte after each of the result's `tokens`."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """One swarm. Loss and worth are means of the seeds."""

    name: str
    peers: int
    bits_per_byte: float
    """Of the last Shared Base, on held-out text."""
    worth: float
    """The tokens that data-parallel training needs for this loss, over those of one peer of speed 1."""
    worth_bound: Bound
    worth_against_adamw: float
    adamw_bound: Bound
    total_speed: float
    """Data-parallel replicas that train on as many tokens."""
    inner_steps: int
    outer_steps: int
    """Of each fragment."""
    tokens: tuple[int, ...]
    """Of all peers, at each point of the curve."""
    optimizer: str
    rate: float
    tried: tuple[Tried, ...]
    """Rates with the first seed; empty if the rate is the charter's."""
    seeds: tuple[OfSeed, ...]


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """Data-parallel training with its best hyperparameters."""

    optimizer: str
    tokens: int
    replicas: float
    """Below 1, a share of one replica's batch."""
    rate: float
    weight_decay: float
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
    """The tables are those of the defaults' charter. In a long setting, each result has rounds of its own."""
    cpu_s: float
    """Of all trainings, also of those that came from the cache."""

    @property
    def seeds_text(self) -> str:
        return f"seed{'s' * (len(self.seeds) > 1)} {', '.join(map(str, self.seeds))}"

    def seeds_and_rounds(self, unit: str) -> str:
        """In words; `unit` is that of a sequence."""
        training = self.training
        return (
            f"{self.seeds_text}. {self.rounds} rounds of {training.round_steps} steps of {training.batch_size} x "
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


def bars(results: Sequence[Result], *, is_long: bool) -> tuple[Bar, ...]:
    """The bars whose rows were measured."""
    return tuple(_bars({(one.name, one.peers): one for one in results}, is_long))


def _bars(rows: dict[tuple[str, int], Result], is_long: bool) -> Iterator[Bar]:
    for (name, peers), row in rows.items():
        who = format_count(peers, "peer") + f" ({name})" * (name != DEFAULTS)
        if before := rows.get((with_0_9(name), peers)):
            if is_long and (gain := _GAINS.get((name, peers))):
                yield _gain(f"{who}: at least {gain:g} times the worth of 0.9", row, before, gain)
            else:
                yield _no_worse(f"{who}: no worse than 0.9", row, before)
        if name == CONTIGUOUS and (strided := rows.get((DEFAULTS, peers))):
            text = f"{who}: at most {_LAYOUT_PERCENT:g} % more loss than {DEFAULTS}"
            yield _no_worse(text, row, strided, _LAYOUT_PERCENT)
        if name != DEFAULTS:
            continue
        if is_long and (aim := _AIMS.get(peers)):
            is_met = all(one.worth.replicas >= aim and one.worth.bound != "at most" for one in row.seeds)
            yield Bar(f"{who}: the aim is a worth of {aim:g}", worth_text(row), is_met)
        if peers == USUAL_PEERS and (before := rows.get((RELEASE_0_8, peers))):
            yield _gain(f"{who}: at least {_GAIN_OVER_0_8} times the worth of 0.8", row, before, _GAIN_OVER_0_8)
        if peers == MANY_PEERS and not is_long and (fewer := rows.get((DEFAULTS, USUAL_PEERS))):
            yield _no_worse(f"{who}: no worse than {USUAL_PEERS}", row, fewer)
        if peers in SLOW_PEERS and (joined := rows.get((with_slow(peers), peers + SLOW_PEERS[peers]))):
            yield _no_worse(f"{joined.name}: no worse than {peers}", joined, row)


def _gain(text: str, row: Result, before: Result, least: float) -> Bar:
    pairs = [(ours.worth, theirs.worth) for ours, theirs in zip(row.seeds, before.seeds, strict=True)]
    gains = [ours.replicas / theirs.replicas for ours, theirs in pairs]
    is_sure = all(ours.bound != "at most" and theirs.bound != "at least" for ours, theirs in pairs)
    bounded = ", from bounds" * any(one.bound for pair in pairs for one in pair)
    return Bar(text, f"{_spread(gains, '.2f')} times{bounded}", is_sure and min(gains) >= least)


def _no_worse(text: str, row: Result, other: Result, most_percent: float = 0.0) -> Bar:
    changes = changes_percent(*([one.bits_per_byte for one in each.seeds] for each in (row, other)))
    return Bar(text, f"loss {_spread(changes, '+.2f')} %", max(changes) <= most_percent)


def _spread(values: Sequence[float], form: str) -> str:
    return f"{mean(values):{form}}" + f" ({min(values):{form}} to {max(values):{form}})" * (len(set(values)) > 1)


def worth_text(row: Result) -> str:
    """The worth, with its bound and the range of the seeds."""
    replicas = [one.worth.replicas for one in row.seeds]
    return f"{row.worth_bound} {_spread(replicas, '.1f')}".strip()


HEADER = ("swarm", "peers", "total speed", "steps between syncs", "outer steps", "bits per byte", "worth")
BASELINE_HEADER = ("optimizer", "tokens", "batch, in peers", "rate", "weight decay", "trials", "bits per byte")


def cells(row: Result) -> tuple[str, ...]:
    """A row under `HEADER`."""
    shape = str(row.peers), f"{row.total_speed:.3g}", str(row.inner_steps), f"{row.outer_steps:,}"
    return row.name, *shape, f"{row.bits_per_byte:.3f}", worth_text(row)


def baseline_cells(one: Baseline) -> tuple[str, ...]:
    """A row under `BASELINE_HEADER`."""
    tuned = (f"{value:g}" for value in (one.replicas, one.rate, one.weight_decay, len(one.tried)))
    return OPTIMIZERS[one.optimizer], f"{one.tokens:,}", *tuned, f"{mean(one.bits_per_byte.values()):.3f}"


def setting_text(document: Document) -> str:
    """Model, text and rounds, in two sentences."""
    size, begin = document.size, f"{document.parameters:,} parameters; text in {', '.join(document.languages)}"
    if not size.outer_steps:
        return f"{begin}; {document.seeds_and_rounds('bytes')}"
    return (
        f"{begin}; {document.seeds_text}. Every swarm makes {size.steps:,} steps of {size.batch_size} x "
        f"{size.sequence_length} bytes in all, with {document.training.fragments} fragments in {document.reduce.codec}."
    )


def lines(document: Document) -> list[object]:
    """The baselines, the swarms, and the bars."""
    baselines = table(BASELINE_HEADER, map(baseline_cells, document.baselines), title="data-parallel", box=SIMPLE_HEAD)
    swarms = table(HEADER, map(cells, document.results), title="swarms, simulated", box=SIMPLE_HEAD, padding=0)
    verdicts = [f"{'met   ' if bar.is_met else 'MISSED'} {bar.text}: {bar.figure}" for bar in document.bars]
    meaning = "Worth: the tokens that data-parallel training needs for the same loss, over the tokens of one peer."
    return [setting_text(document), baselines, swarms, meaning, *verdicts, *_caveats(document)]


def _caveats(document: Document) -> Iterator[str]:
    if document.bars and len(document.seeds) < _BAR_SEEDS:
        yield f"The bars are meant for {_BAR_SEEDS} seeds: repeat --seed."
    if open_ended := sum(not one.is_bracketed for one in document.baselines):
        yield f"{format_count(open_ended, 'baseline')} reached the limit of trials before the best hyperparameters."
    read_bytes = max([one.tokens[-1] for one in document.results] + [one.tokens for one in document.baselines])
    if (epochs := read_bytes / document.text_bytes) > MAX_EPOCHS:
        yield f"The largest training reads its text {epochs:.0f} times, which teaches little: repeat --language."
