"""The plot of `tapestry bench scaling`, as PNG bytes: worth against peers, on logarithmic axes."""

import io
from collections.abc import Sequence
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.report import INK, MUTED, STYLE
from benchmarks.scaling.report import Document, Result
from benchmarks.scaling.rows import DEFAULTS, RELEASE, RELEASE_AT_BEST
from benchmarks.scaling.worth import Worth

_WIDTH_IN, _HEIGHT_IN, _DPI = 7.2, 4.6, 160
_BLUE, _ORANGE = "#1f6fd0", "#d9730d"
_LINES = (
    (DEFAULTS, "today's defaults", _BLUE, "o"),
    (RELEASE, "release 0.8", _ORANGE, "o"),
    (RELEASE_AT_BEST, "release 0.8 at its best rate", _ORANGE, "D"),
)


def draw(document: Document) -> bytes:
    with mpl.rc_context(STYLE):
        figure: Any = Figure(figsize=(_WIDTH_IN, _HEIGHT_IN), dpi=_DPI, layout="constrained")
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
        picture = io.BytesIO()
        figure.savefig(picture, format="png", metadata={"Software": None})
    return picture.getvalue()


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
