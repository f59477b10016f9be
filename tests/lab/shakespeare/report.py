"""Shows the lab's rows as a table, and as a plot of each arm's loss beside those of one machine."""

from collections.abc import Sequence
from typing import Any

from rich.table import Table

from benchmarks.report import MUTED, render_png, table, with_range
from tests.lab.shakespeare.verdict import ALONE_WORTHS, ARMS, Row

HEADER = ("arm", "tokens", "loss", "worth", "averagings", "MB sent by a peer", "CPU s")
_OUR_COLOUR = "#1f6feb"
_RIVAL_COLOUR = "#d1600a"
_PANEL_TITLES = {"alone-nanogpt": "nanoGPT's recipe (AdamW)", "alone-muon": "Muon"}


def as_table(rows: Sequence[Row]) -> Table:
    return table(HEADER, map(format_row, rows))


def format_row(row: Row) -> tuple[str, ...]:
    bounds = (min(row.losses), max(row.losses)) if len(row.losses) > 1 else ()
    return (
        ARMS[row.arm].title,
        f"{row.tokens:,}",
        with_range(row.loss, bounds, "{:.3f}".format),
        str(row.worth or ""),
        str(row.averagings or ""),
        f"{row.sent_bytes_per_peer / 1e6:,.0f}" if row.sent_bytes_per_peer else "",
        f"{row.cpu_s:.0f}",
    )


def as_png(rows: Sequence[Row]) -> bytes:
    return render_png(_draw, rows, inches=(8, 5.5), dpi=130)


def _draw(figure: Any, rows: Sequence[Row]) -> None:
    panels = figure.subplots(len(_PANEL_TITLES), height_ratios=(1, 2))
    for axes, (alone, title) in zip(panels, _PANEL_TITLES.items(), strict=True):
        swarms = [row for row in rows if ARMS[row.arm].alone == alone and row.arm not in (alone, "bare-loop")]
        for place, row in enumerate(swarms):
            colour = _OUR_COLOUR if ARMS[row.arm].is_tapestry else _RIVAL_COLOUR
            axes.plot(row.losses, [place] * len(row.losses), "|", color=colour, markersize=10)
            axes.plot(row.loss, place, "o", color=colour)
        axes.set_yticks(range(len(swarms)), [_label(row) for row in swarms])
        axes.set_ylim(len(swarms) - 0.5, -1.2)

        for worth, row in zip(ALONE_WORTHS, (row for row in rows if row.arm == alone), strict=False):
            axes.axvline(row.loss, color=MUTED, linewidth=0.8, linestyle="--")
            axes.text(row.loss, -0.7, f" worth {worth}", color=MUTED)
        axes.margins(x=0.12)
        axes.set_title(title)
    panels[-1].set_xlabel("held-out loss in nats per character: mean, and single seeds")


def _label(row: Row) -> str:
    sent = f" ({row.sent_bytes_per_peer / 1e6:,.0f} MB)" if row.sent_bytes_per_peer else ""
    return ARMS[row.arm].title + sent
