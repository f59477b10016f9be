"""The two plots of `tapestry bench scaling`: loss against tokens, and worth against peers.

A swarm's *worth* is the number of data-parallel replicas that reach the same loss, which is its speed-up over one GPU.
"""

from collections.abc import Collection, Sequence
from statistics import mean
from typing import Any

from benchmarks.report import INK, MUTED, render_png
from benchmarks.scaling.report import Document
from benchmarks.scaling.setting import OPTIMIZERS
from benchmarks.scaling.swarms import CEILING, DEFAULTS, RELEASE_0_8, RELEASE_0_9
from peers.terminal.figures import format_count

_LABELS_AND_COLOURS = {
    DEFAULTS: ("defaults", "#1f6fd0"),
    RELEASE_0_9: ("release 0.9", "#d9730d"),
    RELEASE_0_8: ("release 0.8", "#8a56b8"),
    CEILING: (CEILING, "#1d8a5b"),
}


def plot(document: Document) -> bytes:
    """Draw both plots side by side, and return the picture as PNG."""
    return render_png(_draw, document, (11, 4.6), dpi=140)


def _draw(figure: Any, document: Document) -> None:
    left, right = figure.subplots(1, 2)
    _losses(left, document)
    _worths(right, document)
    seeds = "one seed" if len(document.seeds) == 1 else f"mean and range of {len(document.seeds)} seeds"
    title = f"What a swarm is worth: simulated with {document.parameters:,} parameters; {seeds}"
    figure.suptitle(title, x=0.01, ha="left", color=INK, fontsize=11.5, fontweight="bold")


def _losses(axes: Any, document: Document) -> None:
    for (optimizer, title), colour in zip(OPTIMIZERS.items(), (MUTED, INK), strict=True):
        baselines = [baseline for baseline in document.baselines if baseline.optimizer == optimizer]
        if baselines:
            tokens = [baseline.tokens / 1e6 for baseline in baselines]
            losses = [baseline.bits_per_byte.values() for baseline in baselines]
            _line(axes, tokens, losses, "s-", colour, f"data-parallel {title}: each point ends a tuned run")

    # More than the two largest swarms would hide each other.
    sizes = sorted({row.peers for row in document.results if row.name == DEFAULTS})[-2:]
    for row in document.results:
        if row.name in (DEFAULTS, RELEASE_0_9) and row.peers in sizes:
            label, colour = _LABELS_AND_COLOURS[row.name]
            style = ".-" if row.peers == sizes[0] else ".--"
            tokens = [count / 1e6 for count in row.tokens]
            losses = list(zip(*(seed.curve for seed in row.seeds), strict=True))
            _line(axes, tokens, losses, style, colour, f"{format_count(row.peers, 'peer')}, {label}")

    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:.3g}")
    axes.set(xlabel="million tokens, of all peers", ylabel="held-out bits per byte")
    axes.legend(loc="upper right")


def _worths(axes: Any, document: Document) -> None:
    peers = sorted(row.peers for row in document.results if row.name == DEFAULTS)
    ends = [peers[0] / 1.4, peers[-1] * 1.7]
    axes.plot(ends, ends, color=MUTED, linestyle="--", linewidth=1, label="ideal: every token counts")
    for name, (label, colour) in _LABELS_AND_COLOURS.items():
        rows = [row for row in document.results if row.name == name]
        if not rows:
            continue
        worths = [[seed.worth.replicas for seed in row.seeds] for row in rows]
        _line(axes, [row.peers for row in rows], worths, "o-", colour, label)
        offset = (-22, 3) if name == CEILING else (7, -11)
        for row in rows:
            if name == DEFAULTS or row.peers > 2:  # with fewer peers, the lines are too close together for more labels
                text = f"{row.worth_bound} {row.worth:.1f}".strip()
                axes.annotate(text, (row.peers, row.worth), offset, textcoords="offset points", color=colour)

    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    axes.set_xticks(peers, [str(count) for count in peers])
    axes.yaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.set(xlim=ends, xlabel="peers on home links", ylabel="worth: speed-up over one tuned GPU")
    axes.legend(loc="upper left")


def _line(
    axes: Any, x: Sequence[float], values_by_x: Sequence[Collection[float]], style: str, colour: str, label: str
) -> None:
    """Draw the mean of the seeds' values at each x, with their range."""
    minima = [min(values) for values in values_by_x]
    maxima = [max(values) for values in values_by_x]
    means = [mean(values) for values in values_by_x]
    axes.plot(x, means, style, color=colour, markersize=4, linewidth=1.3, label=label)
    axes.vlines(x, minima, maxima, color=colour, linewidth=1)
    axes.plot([*x, *x], minima + maxima, "_", color=colour, markersize=6)
