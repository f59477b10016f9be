"""The pilot's plots as PNG bytes, each for a light and a dark page.

Every plot is narrow (5 inches) with type to match, so that it stays legible on a phone. A region has the same colour in
every plot; the Shared Base has the colour of the text. A plot without data is not drawn.
"""

import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain, cycle, repeat
from typing import Any, cast

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.container import BarContainer
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from peers.demo import findings
from peers.demo.result import Result

_WIDTH_IN = 5.0
_DPI = 220
_NARROW: dict[Any, Any] = {"font.size": 9, "legend.fontsize": 8.5, "xtick.major.size": 0, "ytick.major.size": 0}


@dataclass(frozen=True, kw_only=True)
class Theme:
    """Colours of a page. `series` keeps its hues apart for the colour-blind (after Okabe and Ito)."""

    background: str
    ink: str
    muted: str
    grid: str
    neutral: str
    series: tuple[str, ...]


LIGHT = Theme(
    background="#ffffff",
    ink="#1c1f24",
    muted="#5d6470",
    grid="#e3e6ea",
    neutral="#c3c8d0",
    series=("#0072b2", "#d55e00", "#009e73", "#b8609a", "#e69f00", "#4d9fd6", "#7a6a00"),
)
DARK = Theme(
    background="#1a1d22",
    ink="#eceef1",
    muted="#a0a7b2",
    grid="#31363e",
    neutral="#565d68",
    series=("#4ba3e3", "#f0803c", "#2fc49a", "#d98bbf", "#f2bb4b", "#8cc8f0", "#c9b94a"),
)


def draw(result: Result, theme: Theme) -> dict[str, bytes]:
    """PNG files by name without suffix: `bits_per_byte`, `loss`, `rounds`, `bytes_sent`."""
    painters: dict[str, tuple[bool, Callable[[Result, Theme], Figure]]] = {
        "bits_per_byte": (findings.average_score(result) is not None, _bits_per_byte),
        "loss": (any(result.loss.values()), _loss),
        "rounds": (bool(result.rounds), _rounds),
        "bytes_sent": (any(map(bool, result.bytes_sent.values())), _bytes_sent),
    }
    with mpl.rc_context(style(theme) | _NARROW):
        return {name: as_png(paint(result, theme), _DPI) for name, (has_data, paint) in painters.items() if has_data}


def style(theme: Theme) -> dict[Any, Any]:
    """matplotlib's settings, also for the plots of the benchmarks."""
    return {
        "figure.facecolor": theme.background,
        "savefig.facecolor": theme.background,
        "axes.facecolor": theme.background,
        "axes.edgecolor": theme.grid,
        "axes.labelcolor": theme.muted,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.axisbelow": True,
        "axes.grid": True,
        "grid.color": theme.grid,
        "text.color": theme.ink,
        "xtick.color": theme.muted,
        "ytick.color": theme.muted,
        "legend.frameon": False,
        "text.parse_math": False,
    }


def as_png(figure: Figure, dpi: int) -> bytes:
    out = io.BytesIO()
    # Without the software's name, the same result gives the same bytes on every version.
    figure.savefig(out, format="png", dpi=dpi, metadata={"Software": None})
    return out.getvalue()


def colours(result: Result, theme: Theme) -> dict[str, str]:
    """Region to colour, in the document's order of regions."""
    return dict(zip(dict.fromkeys(result.regions.values()), cycle(theme.series)))


def _axes(height_in: float) -> tuple[Figure, Axes]:
    figure = Figure(figsize=(_WIDTH_IN, height_in), layout="constrained")
    return figure, figure.subplots()


def _with_legend(figure: Figure, columns: int) -> Figure:
    """One legend above the plot, where it covers nothing."""
    figure.legend(loc="outside upper left", ncols=columns, handlelength=1.2, columnspacing=1.4)
    return figure


def _name_rows(axes: Axes, places: Sequence[float], names: Sequence[str], theme: Theme) -> None:
    """For horizontal bars, which are read from the top."""
    axes.set_yticks(places, names, color=theme.ink)
    axes.invert_yaxis()
    axes.grid(axis="y", visible=False)
    axes.spines["left"].set_visible(False)


def _bits_per_byte(result: Result, theme: Theme) -> Figure:
    """Groups of horizontal bars: one for the average and one per language. The best region alone is outlined."""
    mean, of_region = findings.average_score(result), colours(result, theme)
    assert mean is not None
    groups = {"Average": mean} | {findings.language_name(code): score for code, score in result.bits_per_byte.items()}
    names = ["untrained", *findings.alone_names(mean), "Shared Base"]
    fills = [theme.neutral, *(of_region.get(region, theme.muted) for region in mean.alone), theme.ink]
    pitch = len(names) + 1.2
    figure, axes = _axes(1.0 + 0.15 * pitch * len(groups))
    for number, score in enumerate(groups.values()):
        values = [score.untrained, *score.alone.values(), score.shared]
        places = [number * pitch + place for place in range(len(values))]
        bars = axes.barh(places, values, height=0.86, color=fills, label=None if number else names)
        labels = axes.bar_label(bars, fmt="{:.2f}", padding=3, fontsize=7.5, color=theme.muted)
        best = 1 + list(score.alone).index(findings.best_alone(score)[0])
        # The outline is a second bar, so that the legend's patch stays without one.
        axes.barh(places[best], values[best], height=0.86, fill=False, edgecolor=theme.ink, linewidth=1.2)
        labels[best].set_color(theme.ink)
        labels[-1].set(color=theme.ink, fontweight="bold")
    _name_rows(axes, [number * pitch + (len(names) - 1) / 2 for number in range(len(groups))], list(groups), theme)
    axes.get_yticklabels()[0].set_fontweight("bold")
    axes.axhline(pitch - 1.1, color=theme.muted, linewidth=0.8)
    axes.margins(x=0.09, y=0.01)
    axes.set_xlabel("held-out bits per byte; lower is better\n(outlined: best region alone)")
    return _with_legend(figure, columns=3)


def _loss(result: Result, theme: Theme) -> Figure:
    """Training loss of every peer over the rounds."""
    (figure, axes), of_region = _axes(3.1), colours(result, theme)
    for peer, name in findings.peer_names(result).items():
        if not (points := result.loss.get(peer, ())):
            continue
        rounds, losses = zip(*points, strict=True)
        colour, is_late = of_region[result.regions[peer]], peer == result.joined
        line = "o--" if is_late else "o-" if len(points) == 1 else "-"
        axes.plot(
            rounds, losses, line, color=colour, lw=1.8, markersize=3.5, label=name + findings.peer_suffix(result, peer)
        )
        if peer == result.killed:
            axes.plot(rounds[-1], losses[-1], "X", markersize=9, color=colour, markeredgecolor=theme.background)
    axes.set(xlabel="round", ylabel="training loss\n(nats per byte)")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    return _with_legend(figure, columns=2)


def _rounds(result: Result, theme: Theme) -> Figure:
    """Seconds per round by phase, the number of averaged updates above, and a line for each of the run's events."""
    (figure, axes), records = _axes(3.1), result.rounds
    numbers = [record.round for record in records]
    rest = np.array([max(0.0, record.seconds - record.form_s - record.reduce_s) for record in records])
    forming, reducing = np.array([(record.form_s, record.reduce_s) for record in records]).T
    axes.bar(numbers, rest, color=theme.neutral, label="vote, outer step, save")
    axes.bar(numbers, forming, bottom=rest, color=theme.series[4], label="finding each other")
    bars = axes.bar(numbers, reducing, bottom=rest + forming, color=theme.series[0], label="all-reduce")
    counts = [f"{len(each.contributors)}" + f"\n(try {each.attempt})" * (each.attempt > 1) for each in records]
    every = max(1, len(records) // 24)
    shown = ["" if place % every else count for place, count in enumerate(counts)]
    axes.bar_label(bars, shown, padding=2, fontsize=7.5, color=theme.muted)
    happened = {
        "peer joined": findings.joined_in_round(result),
        "rate changed": result.steering and result.steering.from_round,
        "peer killed": findings.killed_before_round(result),
    }
    for place, (text, number) in enumerate(happened.items()):
        if number is not None:
            axes.axvline(number - 0.5, color=theme.ink, linewidth=1.2, linestyle=(0, (3, 2)))
            # Each has a height of its own, since these rounds may be close together.
            behind = {"facecolor": theme.background, "linewidth": 0, "pad": 1}
            at = axes.get_xaxis_transform()
            axes.text(number - 0.5, 0.94 - 0.08 * place, text, transform=at, ha="center", weight="bold", bbox=behind)
    axes.set_ylim(0, 1.7 * max(rest + forming + reducing) or 1.0)
    axes.set_xlim(numbers[0] - 0.7, numbers[-1] + 0.7)
    axes.set(xlabel="round (above each bar: how many updates were averaged)", ylabel="seconds")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(axis="x", visible=False)
    return _with_legend(figure, columns=3)


def _bytes_sent(result: Result, theme: Theme) -> Figure:
    """One bar per peer, stacked by kind, largest kind first."""
    names, rows = findings.peer_names(result), range(len(result.bytes_sent))
    figure, axes = _axes(1.2 + 0.42 * len(rows))
    left = np.zeros(len(rows))
    fills = chain(theme.series, repeat(theme.neutral))
    for (kind, _), fill in zip(findings.bytes_by_kind(result).most_common(), fills, strict=False):
        sizes = np.array([sent.get(kind, 0) / 1e6 for sent in result.bytes_sent.values()])
        axes.barh(rows, sizes, left=left, height=0.62, color=fill, label=kind)
        left += sizes
    axes.bar_label(
        cast(BarContainer, axes.containers[-1]), [f"{total:.1f} MB" for total in left], padding=4, fontsize=8.5
    )
    labels = [names.get(peer, f"…{peer[-6:]}") + findings.peer_suffix(result, peer) for peer in result.bytes_sent]
    _name_rows(axes, rows, [label.replace(" …", "\n…") for label in labels], theme)
    axes.set_xlim(0, 1.25 * left.max())
    axes.set_xlabel("megabytes sent, by kind of message")
    return _with_legend(figure, columns=4)
