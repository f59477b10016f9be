"""The result of `tapestry bench scaling`, the targets that it is judged by, and its tables.

A swarm's "worth" is the number of data-parallel replicas that reach the same loss (`worth.py`). A "bar" is a target
that the results should meet, such as being no worse than the hyperparameters of release 0.9.

A "row" is the result of one swarm. In a "long" setting all swarms train on the same number of tokens, and in a short
one they have the same number of rounds (`setting.py`).
"""

from collections.abc import Iterator, Sequence
from statistics import mean

import msgspec
from rich.box import SIMPLE_HEAD

from benchmarks.harness import Machine
from benchmarks.report import changes_percent, table
from benchmarks.scaling.jobs import Size
from benchmarks.scaling.setting import OPTIMIZERS
from benchmarks.scaling.swarms import (
    CONTIGUOUS,
    DEFAULTS,
    MANY_PEERS,
    PUBLIC,
    RELEASE_0_8,
    SLOW_PEERS,
    USUAL_PEERS,
    release_0_9_row_name,
    slow_peers_row_name,
)
from benchmarks.scaling.worth import Bound, Tried, Worth
from peers.founding.hyperparameters import MAX_EPOCHS
from peers.terminal.figures import format_count
from swarm.charter.manifest import Outer, Reduce, Training, Weights

_MIN_GAINS_OVER_0_9 = {(DEFAULTS, USUAL_PEERS): 1.7, (DEFAULTS, MANY_PEERS): 2.0, (PUBLIC, USUAL_PEERS): 1.5}
"""In a long setting, the factor by which a row's worth must exceed that with the hyperparameters of release 0.9. Other
rows only have to be no worse."""
_MIN_GAIN_OVER_0_8 = 1.5
_TARGET_WORTH_BY_PEERS = {USUAL_PEERS: 6.0, MANY_PEERS: 13.0}
_MAX_LAYOUT_LOSS_PERCENT = 0.5
"""How much higher the loss may be with contiguous fragments than with the default layout."""
_SEEDS_FOR_BARS = 3


class SeedResult(msgspec.Struct, frozen=True):
    """The result of one swarm with one seed."""

    seed: int
    bits_per_byte: float
    worth: Worth
    """The smaller of the worth against AdamW and the worth against Muon."""
    adamw: Worth
    muon: Worth
    curve: tuple[float, ...] = ()
    """The bits per byte after each of the token counts in the result's `tokens`."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one swarm. Its loss and worth are means over the seeds."""

    name: str
    peers: int
    bits_per_byte: float
    """The loss of the last Shared Base on held-out text."""
    worth: float
    """The tokens that data-parallel training needs to reach this loss, divided by those of one peer of speed 1."""
    worth_bound: Bound
    worth_against_adamw: float
    adamw_bound: Bound
    total_speed: float
    """The number of data-parallel replicas that train on as many tokens as the swarm."""
    inner_steps: int
    outer_steps: int
    """The outer steps of each fragment."""
    tokens: tuple[int, ...]
    """The tokens of all peers together, at each point of the curve."""
    optimizer: str
    rate: float
    tried: tuple[Tried, ...]
    """The learning rates that were tried with the first seed. Empty if the charter's rate was used."""
    seeds: tuple[SeedResult, ...]


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """The result of data-parallel training with its best hyperparameters."""

    optimizer: str
    tokens: int
    replicas: float
    """The batch size in replicas. A value below 1 means a share of one replica's batch."""
    rate: float
    weight_decay: float
    is_bracketed: bool
    """Whether the search enclosed the best hyperparameters before it reached its limit of trials."""
    tried: tuple[Tried, ...]
    """The hyperparameters that were tried with the first seed."""
    bits_per_byte: dict[int, float]
    """The loss for each seed that needed this baseline."""


class Bar(msgspec.Struct, frozen=True):
    """A target, the measured figure, and the verdict."""

    text: str
    figure: str
    is_met: bool
    """Whether every seed meets the target."""


class CommonFields(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that the documents with and without `--adopt` share.

    `rounds` and the charter's tables are those of the default charter. In a long setting, each result has its own
    number of rounds.
    """

    commit: str
    machine: Machine
    command: str
    device: str
    corpus: str
    seeds: tuple[int, ...]
    parameters: int
    """The number of trained parameters."""
    rounds: int
    delay_steps: int
    training: Training
    outer: Outer
    reduce: Reduce
    cpu_s: float
    """The CPU seconds of all trainings, including those whose results came from the cache."""

    @property
    def seeds_text(self) -> str:
        """The seeds as text, such as "seeds 1, 2"."""
        noun = "seeds" if len(self.seeds) > 1 else "seed"
        return f"{noun} {', '.join(map(str, self.seeds))}"

    def seeds_and_rounds(self, unit: str) -> str:
        """Describe the seeds and the rounds. `unit` is what a sequence consists of, such as "bytes"."""
        training = self.training
        return (
            f"{self.seeds_text}. {self.rounds} rounds of {training.round_steps} steps of {training.batch_size} x "
            f"{training.sequence_length} {unit}, {training.fragments} fragments, {self.reduce.codec}, "
            f"results {self.delay_steps} steps late."
        )


class Document(CommonFields, frozen=True, kw_only=True):
    """The result of `tapestry bench scaling` for models that are trained from scratch."""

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
    """Judge the results by every bar whose rows were measured."""
    rows = {(row.name, row.peers): row for row in results}
    all_bars: list[Bar] = []
    for row in rows.values():
        all_bars.extend(_comparison_bars(row, rows, is_long))
        if row.name == DEFAULTS:
            all_bars.extend(_default_bars(row, rows, is_long))
    return tuple(all_bars)


def _comparison_bars(row: Result, rows: dict[tuple[str, int], Result], is_long: bool) -> Iterator[Bar]:
    """Yield the bars that compare a row with release 0.9 and, if it has another layout, with the default layout."""
    subject = format_count(row.peers, "peer")
    if row.name != DEFAULTS:
        subject += f" ({row.name})"

    release_0_9 = rows.get((release_0_9_row_name(row.name), row.peers))
    if release_0_9 is not None:
        min_gain = _MIN_GAINS_OVER_0_9.get((row.name, row.peers))
        if is_long and min_gain:
            yield _gain_bar(f"{subject}: at least {min_gain:g} times the worth of 0.9", row, release_0_9, min_gain)
        else:
            yield _no_worse_bar(f"{subject}: no worse than 0.9", row, release_0_9)

    strided = rows.get((DEFAULTS, row.peers))
    if row.name == CONTIGUOUS and strided is not None:
        text = f"{subject}: at most {_MAX_LAYOUT_LOSS_PERCENT:g} % more loss than {DEFAULTS}"
        yield _no_worse_bar(text, row, strided, _MAX_LAYOUT_LOSS_PERCENT)


def _default_bars(row: Result, rows: dict[tuple[str, int], Result], is_long: bool) -> Iterator[Bar]:
    """Yield the bars that apply only to a row with the default hyperparameters."""
    peers = row.peers
    subject = format_count(peers, "peer")

    target = _TARGET_WORTH_BY_PEERS.get(peers)
    if is_long and target:
        is_met = all(seed.worth.replicas >= target and seed.worth.bound != "at most" for seed in row.seeds)
        yield Bar(f"{subject}: the aim is a worth of {target:g}", worth_text(row), is_met)

    release_0_8 = rows.get((RELEASE_0_8, peers))
    if peers == USUAL_PEERS and release_0_8 is not None:
        text = f"{subject}: at least {_MIN_GAIN_OVER_0_8} times the worth of 0.8"
        yield _gain_bar(text, row, release_0_8, _MIN_GAIN_OVER_0_8)

    fewer_peers = rows.get((DEFAULTS, USUAL_PEERS))
    if peers == MANY_PEERS and not is_long and fewer_peers is not None:
        yield _no_worse_bar(f"{subject}: no worse than {USUAL_PEERS}", row, fewer_peers)

    if peers in SLOW_PEERS:
        with_slow_peers = rows.get((slow_peers_row_name(peers), peers + SLOW_PEERS[peers]))
        if with_slow_peers is not None:
            yield _no_worse_bar(f"{with_slow_peers.name}: no worse than {peers}", with_slow_peers, row)


def _gain_bar(text: str, row: Result, reference: Result, min_gain: float) -> Bar:
    """Judge whether every seed's worth is at least `min_gain` times that of the reference."""
    pairs = [(ours.worth, theirs.worth) for ours, theirs in zip(row.seeds, reference.seeds, strict=True)]
    gains = [ours.replicas / theirs.replicas for ours, theirs in pairs]
    figure = f"{_format_mean_and_range(gains, '.2f')} times"
    if any(ours.bound or theirs.bound for ours, theirs in pairs):
        figure += ", from bounds"

    # A ratio proves nothing if our worth may really be lower, or theirs higher.
    is_certain = all(ours.bound != "at most" and theirs.bound != "at least" for ours, theirs in pairs)
    return Bar(text, figure, is_certain and min(gains) >= min_gain)


def _no_worse_bar(text: str, row: Result, reference: Result, max_percent: float = 0.0) -> Bar:
    """Judge whether every seed's loss is at most `max_percent` above that of the reference."""
    losses = [seed.bits_per_byte for seed in row.seeds]
    reference_losses = [seed.bits_per_byte for seed in reference.seeds]
    changes = changes_percent(losses, reference_losses)
    return Bar(text, f"loss {_format_mean_and_range(changes, '+.2f')} %", max(changes) <= max_percent)


def _format_mean_and_range(values: Sequence[float], spec: str) -> str:
    """Format the mean of the values, followed by their range unless they are all equal."""
    text = f"{mean(values):{spec}}"
    if len(set(values)) > 1:
        text += f" ({min(values):{spec}} to {max(values):{spec}})"
    return text


def worth_text(row: Result) -> str:
    """Format a row's worth, with its bound and its range over the seeds."""
    replicas = [seed.worth.replicas for seed in row.seeds]
    return f"{row.worth_bound} {_format_mean_and_range(replicas, '.1f')}".strip()


HEADER = ("swarm", "peers", "total speed", "steps between syncs", "outer steps", "bits per byte", "worth")
BASELINE_HEADER = ("optimizer", "tokens", "batch, in peers", "rate", "weight decay", "trials", "bits per byte")


def cells(row: Result) -> tuple[str, ...]:
    """Format a swarm as a row under `HEADER`."""
    return (
        row.name,
        str(row.peers),
        f"{row.total_speed:.3g}",
        str(row.inner_steps),
        f"{row.outer_steps:,}",
        f"{row.bits_per_byte:.3f}",
        worth_text(row),
    )


def baseline_cells(baseline: Baseline) -> tuple[str, ...]:
    """Format a baseline as a row under `BASELINE_HEADER`."""
    return (
        OPTIMIZERS[baseline.optimizer],
        f"{baseline.tokens:,}",
        f"{baseline.replicas:g}",
        f"{baseline.rate:g}",
        f"{baseline.weight_decay:g}",
        f"{len(baseline.tried):g}",
        f"{mean(baseline.bits_per_byte.values()):.3f}",
    )


def setting_text(document: Document) -> str:
    """Describe the model, the text and the rounds in two sentences."""
    size = document.size
    opening = f"{document.parameters:,} parameters; text in {', '.join(document.languages)}"
    if not size.is_long:
        return f"{opening}; {document.seeds_and_rounds('bytes')}"
    return (
        f"{opening}; {document.seeds_text}. Every swarm makes {size.steps:,} steps of {size.batch_size} x "
        f"{size.sequence_length} bytes in all, with {document.training.fragments} fragments in {document.reduce.codec}."
    )


def lines(document: Document) -> list[object]:
    """Format the result for the terminal: the baselines, the swarms and the bars."""
    baselines = table(BASELINE_HEADER, map(baseline_cells, document.baselines), title="data-parallel", box=SIMPLE_HEAD)
    swarms = table(HEADER, map(cells, document.results), title="swarms, simulated", box=SIMPLE_HEAD, padding=0)
    verdicts = [f"{'met   ' if bar.is_met else 'MISSED'} {bar.text}: {bar.figure}" for bar in document.bars]
    legend = "Worth: the tokens that data-parallel training needs for the same loss, over the tokens of one peer."
    return [setting_text(document), baselines, swarms, legend, *verdicts, *_caveats(document)]


def _caveats(document: Document) -> Iterator[str]:
    """Yield a warning for each reason why the figures may be unreliable."""
    if document.bars and len(document.seeds) < _SEEDS_FOR_BARS:
        yield f"The bars are meant for {_SEEDS_FOR_BARS} seeds: repeat --seed."

    untuned = [baseline for baseline in document.baselines if not baseline.is_bracketed]
    if untuned:
        yield f"{format_count(len(untuned), 'baseline')} reached the limit of trials before the best hyperparameters."

    # The models read bytes, so a count of tokens is also a count of bytes.
    swarm_tokens = [row.tokens[-1] for row in document.results]
    baseline_tokens = [baseline.tokens for baseline in document.baselines]
    epochs = max(swarm_tokens + baseline_tokens) / document.text_bytes
    if epochs > MAX_EPOCHS:
        yield f"The largest training reads its text {epochs:.0f} times, which teaches little: repeat --language."
