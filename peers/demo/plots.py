"""Draws the plots of the demo's report as PNG images, in a light or a dark theme.

Every plot is narrow (5 inches) with fonts to match, so that it stays legible on a phone. A region has the same colour
in every plot, and the Shared Base has the colour of the text. The benchmarks reuse `style` and `as_png`.
"""

import io
from collections.abc import Sequence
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
_NARROW_STYLE: dict[Any, Any] = {"font.size": 9, "legend.fontsize": 8.5, "xtick.major.size": 0, "ytick.major.size": 0}
_ROUND_LABEL_TARGET = 24
"""In a long run only some bars of the rounds plot are labelled, but at least this many."""


@dataclass(frozen=True, kw_only=True)
class Theme:
    """The colours of a light or a dark page."""

    background: str
    ink: str
    """The colour of text."""
    muted: str
    grid: str
    neutral: str
    series: tuple[str, ...]
    """Colours for data series, with hues that colour-blind readers can tell apart (after Okabe and Ito)."""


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
    """Return the plots as PNG images by name. A plot for which the result has no data is left out."""
    images: dict[str, bytes] = {}
    with mpl.rc_context(style(theme) | _NARROW_STYLE):
        if findings.average_score(result) is not None:
            images["bits_per_byte"] = as_png(_plot_bits_per_byte(result, theme), _DPI)
        if any(result.loss.values()):
            images["loss"] = as_png(_plot_loss(result, theme), _DPI)
        if result.rounds:
            images["rounds"] = as_png(_plot_rounds(result, theme), _DPI)
        if any(result.bytes_sent.values()):
            images["bytes_sent"] = as_png(_plot_bytes_sent(result, theme), _DPI)
    return images


def style(theme: Theme) -> dict[Any, Any]:
    """Return matplotlib's `rcParams` for a theme."""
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
    """Render a figure as a PNG image."""
    buffer = io.BytesIO()
    # Omit the software's name and version, so that they do not change the bytes of an otherwise equal image.
    figure.savefig(buffer, format="png", dpi=dpi, metadata={"Software": None})
    return buffer.getvalue()


def colours(result: Result, theme: Theme) -> dict[str, str]:
    """Return the colour of each region. Colours are assigned in the order in which the result lists the regions."""
    regions = dict.fromkeys(result.regions.values())
    return dict(zip(regions, cycle(theme.series)))


def _create_figure(height_in: float) -> tuple[Figure, Axes]:
    figure = Figure(figsize=(_WIDTH_IN, height_in), layout="constrained")
    return figure, figure.subplots()


def _add_legend(figure: Figure, columns: int) -> None:
    """Add a legend above the plot, where it covers nothing."""
    figure.legend(loc="outside upper left", ncols=columns, handlelength=1.2, columnspacing=1.4)


def _label_rows(axes: Axes, positions: Sequence[float], names: Sequence[str], theme: Theme) -> None:
    """Label the rows of a horizontal bar chart, and put the first row at the top."""
    axes.set_yticks(positions, names, color=theme.ink)
    axes.invert_yaxis()
    axes.grid(axis="y", visible=False)
    axes.spines["left"].set_visible(False)


def _plot_bits_per_byte(result: Result, theme: Theme) -> Figure:
    """Plot a group of horizontal bars for the average and for each language, and outline the best single region."""
    mean = findings.average_score(result)
    assert mean is not None
    groups = {"Average": mean}
    for code, score in result.bits_per_byte.items():
        groups[findings.language_name(code)] = score

    region_colours = colours(result, theme)
    baseline_colours = [region_colours.get(region, theme.muted) for region in mean.alone]
    bar_colours = [theme.neutral, *baseline_colours, theme.ink]
    bar_names = ["untrained", *findings.alone_names(mean), "Shared Base"]
    # Bars are one unit apart, and a gap separates the groups.
    group_height = len(bar_names) + 1.2

    figure, axes = _create_figure(1.0 + 0.15 * group_height * len(groups))
    for group_index, score in enumerate(groups.values()):
        values = [score.untrained, *score.alone.values(), score.shared]
        positions = [group_index * group_height + bar_index for bar_index in range(len(values))]
        legend_labels = bar_names if group_index == 0 else None
        bars = axes.barh(positions, values, height=0.86, color=bar_colours, label=legend_labels)
        value_labels = axes.bar_label(bars, fmt="{:.2f}", padding=3, fontsize=7.5, color=theme.muted)

        best_region, _ = findings.best_alone(score)
        best_index = 1 + list(score.alone).index(best_region)  # The untrained model's bar comes first.
        # The outline is a second bar, so that the patch in the legend does not get one.
        axes.barh(
            positions[best_index], values[best_index], height=0.86, fill=False, edgecolor=theme.ink, linewidth=1.2
        )
        value_labels[best_index].set_color(theme.ink)
        value_labels[-1].set(color=theme.ink, fontweight="bold")

    group_centres = [group_index * group_height + (len(bar_names) - 1) / 2 for group_index in range(len(groups))]
    _label_rows(axes, group_centres, list(groups), theme)
    # Set the average apart from the languages.
    axes.get_yticklabels()[0].set_fontweight("bold")
    axes.axhline(group_height - 1.1, color=theme.muted, linewidth=0.8)

    axes.margins(x=0.09, y=0.01)
    axes.set_xlabel("held-out bits per byte; lower is better\n(outlined: best region alone)")
    _add_legend(figure, columns=3)
    return figure


def _plot_loss(result: Result, theme: Theme) -> Figure:
    """Plot every peer's training loss over the rounds. The late peer's line is dashed, and a cross marks the kill."""
    figure, axes = _create_figure(3.1)
    region_colours = colours(result, theme)
    for peer, name in findings.peer_names(result).items():
        points = result.loss.get(peer, ())
        if not points:
            continue

        if peer == result.joined:
            line_format = "o--"
        elif len(points) == 1:
            line_format = "o-"  # A single point is invisible without a marker.
        else:
            line_format = "-"

        rounds, losses = zip(*points, strict=True)
        colour = region_colours[result.regions[peer]]
        label = name + findings.peer_suffix(result, peer)
        axes.plot(rounds, losses, line_format, color=colour, lw=1.8, markersize=3.5, label=label)
        if peer == result.killed:
            axes.plot(rounds[-1], losses[-1], "X", markersize=9, color=colour, markeredgecolor=theme.background)

    axes.set(xlabel="round", ylabel="training loss\n(nats per byte)")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    _add_legend(figure, columns=2)
    return figure


def _plot_rounds(result: Result, theme: Theme) -> Figure:
    """Plot each round's duration as a bar that is stacked by phase, with the number of averaged updates above it."""
    figure, axes = _create_figure(3.1)
    records = result.rounds
    round_numbers = [record.round for record in records]
    other_s = np.array([max(0.0, record.seconds - record.form_s - record.reduce_s) for record in records])
    form_s = np.array([record.form_s for record in records])
    reduce_s = np.array([record.reduce_s for record in records])

    axes.bar(round_numbers, other_s, color=theme.neutral, label="vote, outer step, save")
    axes.bar(round_numbers, form_s, bottom=other_s, color=theme.series[4], label="finding each other")
    top_bars = axes.bar(round_numbers, reduce_s, bottom=other_s + form_s, color=theme.series[0], label="all-reduce")
    axes.bar_label(top_bars, _format_round_labels(result), padding=2, fontsize=7.5, color=theme.muted)
    _mark_interventions(axes, result, theme)

    # Leave space above the bars for the labels.
    y_limit = 1.7 * max(other_s + form_s + reduce_s)
    axes.set_ylim(0, y_limit if y_limit else 1.0)
    axes.set_xlim(round_numbers[0] - 0.7, round_numbers[-1] + 0.7)
    axes.set(xlabel="round (above each bar: how many updates were averaged)", ylabel="seconds")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(axis="x", visible=False)
    _add_legend(figure, columns=3)
    return figure


def _format_round_labels(result: Result) -> list[str]:
    """Return the text above each round's bar: the number of averaged updates, and the attempt if it is a retry."""
    stride = max(1, len(result.rounds) // _ROUND_LABEL_TARGET)
    labels: list[str] = []
    for index, record in enumerate(result.rounds):
        if index % stride != 0:
            labels.append("")
        elif record.attempt > 1:
            labels.append(f"{len(record.contributors)}\n(try {record.attempt})")
        else:
            labels.append(str(len(record.contributors)))
    return labels


def _mark_interventions(axes: Axes, result: Result, theme: Theme) -> None:
    """Draw a labelled vertical line where a peer joined, where the rate changed, and where a peer was killed."""
    round_by_label = {
        "peer joined": findings.joined_in_round(result),
        "rate changed": result.steering.from_round if result.steering else None,
        "peer killed": findings.killed_before_round(result),
    }
    for index, (label, round_number) in enumerate(round_by_label.items()):
        if round_number is None:
            continue
        x = round_number - 0.5
        # Each label has its own height, since these rounds may be close together.
        y = 0.94 - 0.08 * index
        background = {"facecolor": theme.background, "linewidth": 0, "pad": 1}
        axes.axvline(x, color=theme.ink, linewidth=1.2, linestyle=(0, (3, 2)))
        axes.text(x, y, label, transform=axes.get_xaxis_transform(), ha="center", weight="bold", bbox=background)


def _plot_bytes_sent(result: Result, theme: Theme) -> Figure:
    """Plot one horizontal bar per peer, stacked by kind of message with the largest kind first."""
    rows = range(len(result.bytes_sent))
    figure, axes = _create_figure(1.2 + 0.42 * len(rows))

    totals_mb = np.zeros(len(rows))
    kinds = [kind for kind, _ in findings.bytes_by_kind(result).most_common()]
    kind_colours = chain(theme.series, repeat(theme.neutral))
    for kind, colour in zip(kinds, kind_colours, strict=False):
        sizes_mb = np.array([sent.get(kind, 0) / 1e6 for sent in result.bytes_sent.values()])
        axes.barh(rows, sizes_mb, left=totals_mb, height=0.62, color=colour, label=kind)
        totals_mb += sizes_mb
    last_segments = cast(BarContainer, axes.containers[-1])
    axes.bar_label(last_segments, [f"{total:.1f} MB" for total in totals_mb], padding=4, fontsize=8.5)

    names = findings.peer_names(result)
    row_labels: list[str] = []
    for peer in result.bytes_sent:
        label = names.get(peer, f"…{peer[-6:]}") + findings.peer_suffix(result, peer)
        row_labels.append(label.replace(" …", "\n…"))
    _label_rows(axes, rows, row_labels, theme)

    axes.set_xlim(0, 1.25 * totals_mb.max())
    axes.set_xlabel("megabytes sent, by kind of message")
    _add_legend(figure, columns=4)
    return figure
