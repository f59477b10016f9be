"""The two plots of `tapestry bench scaling`: loss against tokens, and worth against peers."""

from collections.abc import Collection, Sequence
from statistics import mean
from typing import Any

from benchmarks.report import INK, MUTED, render_png
from benchmarks.scaling.report import Document
from benchmarks.scaling.setting import CEILING, DEFAULTS, OPTIMIZERS, RELEASE_0_8, RELEASE_0_9
from peers.terminal.figures import format_count

_RECIPES = {
    DEFAULTS: ("defaults", "#1f6fd0"),
    RELEASE_0_9: ("release 0.9", "#d9730d"),
    RELEASE_0_8: ("release 0.8", "#8a56b8"),
    CEILING: (CEILING, "#1d8a5b"),
}


def plot(document: Document) -> bytes:
    """Both plots side by side, as PNG."""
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
        if found := [one for one in document.baselines if one.optimizer == optimizer]:
            tokens, losses = [one.tokens / 1e6 for one in found], [one.bits_per_byte.values() for one in found]
            _line(axes, tokens, losses, "s-", colour, f"data-parallel {title}: each point ends a tuned run")
    # More than the two largest swarms would hide each other.
    sizes = sorted({row.peers for row in document.results if row.name == DEFAULTS})[-2:]
    for row in document.results:
        if row.name in (DEFAULTS, RELEASE_0_9) and row.peers in sizes:
            (label, colour), style = _RECIPES[row.name], ".-" if row.peers == sizes[0] else ".--"
            tokens, losses = [each / 1e6 for each in row.tokens], [*zip(*(one.curve for one in row.seeds), strict=True)]
            _line(axes, tokens, losses, style, colour, f"{format_count(row.peers, 'peer')}, {label}")
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:.3g}")
    axes.set(xlabel="million tokens, of all peers", ylabel="held-out bits per byte")
    axes.legend(loc="upper right")


def _worths(axes: Any, document: Document) -> None:
    peers = sorted(row.peers for row in document.results if row.name == DEFAULTS)
    ends = [peers[0] / 1.4, peers[-1] * 1.7]
    axes.plot(ends, ends, color=MUTED, linestyle="--", linewidth=1, label="ideal: every token counts")
    for name, (label, colour) in _RECIPES.items():
        if rows := [row for row in document.results if row.name == name]:
            worths = [[one.worth.replicas for one in row.seeds] for row in rows]
            _line(axes, [row.peers for row in rows], worths, "o-", colour, label)
        for row in rows:
            text, offset = f"{row.worth_bound} {row.worth:.1f}".strip(), (-22, 3) if name == CEILING else (7, -11)
            if name == DEFAULTS or row.peers > 2:  # the recipes lie too close together for more
                axes.annotate(text, (row.peers, row.worth), offset, textcoords="offset points", color=colour)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    axes.set_xticks(peers, [str(count) for count in peers])
    axes.yaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.set(xlim=ends, xlabel="peers on home links", ylabel="worth: speed-up over one tuned GPU")
    axes.legend(loc="upper left")


def _line(
    axes: Any, x: Sequence[float], of_seeds: Sequence[Collection[float]], style: str, colour: str, label: str
) -> None:
    """The seeds' mean at each x, with their range."""
    least, most = list(map(min, of_seeds)), list(map(max, of_seeds))
    axes.plot(x, list(map(mean, of_seeds)), style, color=colour, markersize=4, linewidth=1.3, label=label)
    axes.vlines(x, least, most, color=colour, linewidth=1)
    axes.plot([*x, *x], least + most, "_", color=colour, markersize=6)
