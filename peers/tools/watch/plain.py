"""The view of a swarm as plain text, for logs and pipes: the terminal view without its links and older rounds."""

from collections.abc import Iterator, Sequence

from rich.text import Text

from peers.tools.watch.app import (
    PEER_COLUMNS,
    REGION_COLUMNS,
    ROUND_COLUMNS,
    headline,
    peer_cells,
    region_cells,
    round_cells,
)
from swarm.printable import printable
from swarm.telemetry.view import View

SHOWN_ROUNDS = 10


def as_text(view: View, name: str) -> str:
    """The view in lines without control characters. `name` stands in for the run's, if that is unknown."""
    lines = [headline(view, name).plain, *view.remarks]
    for columns, rows in (
        (PEER_COLUMNS, [peer_cells(row) for row in view.peers]),
        (REGION_COLUMNS, [region_cells(row) for row in view.regions]),
        (ROUND_COLUMNS, [round_cells(row) for row in reversed(view.rounds[-SHOWN_ROUNDS:])]),
    ):
        if rows:
            lines += ["", *_table(columns, rows)]
    return "\n".join(map(printable, lines))


def _table(columns: Sequence[str], rows: Sequence[Sequence[Text]]) -> Iterator[str]:
    """The rows below their heads, which are aligned like the cells."""
    heads = [Text(name, justify=cell.justify) for name, cell in zip(columns, rows[0], strict=True)]
    widths = [max(cell.cell_len for cell in column) for column in zip(heads, *rows, strict=True)]
    for row in (heads, *rows):
        for cell, width in zip(row, widths, strict=True):
            cell.align("right" if cell.justify == "right" else "left", width)
        yield Text("  ").join(row).plain.rstrip()
