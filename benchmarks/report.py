"""The tables and plots of all benchmarks, and the comparison of losses that several of them show."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

import numpy as np
from rich.table import Table

INK, MUTED = "#1c1f24", "#5d6470"
_Document = TypeVar("_Document")


def table(header: Sequence[str], rows: Iterable[Sequence[str]], **style: Any) -> Table:
    """Names in the first column, and figures in the others. `style` goes to rich's `Table`."""
    grid, rows = Table(**style), list(rows)
    # A name of one word cannot be wrapped, so rich would cut it off.
    grid.add_column(header[0], no_wrap=not any(" " in row[0] for row in rows))
    for title in header[1:]:
        grid.add_column(title, justify="right")
    for row in rows:
        grid.add_row(*row)
    return grid


def with_range(middle: float, ends: Sequence[float], text: Callable[[float], str]) -> str:
    """`median [min-max]` for a table's cell; the median alone without `ends`."""
    return text(middle) + (f" \\[{'-'.join(map(text, ends))}]" if ends else "")


def with_quartiles(shares: Sequence[float]) -> str:
    """The median of the shares of several pairs, and their quartiles."""
    low, middle, high = np.quantile(shares, (0.25, 0.5, 0.75))
    return f"{middle:.1%} (half of the pairs: {low:.1%} to {high:.1%})"


def changes_percent(losses: Iterable[float], baseline: Iterable[float]) -> list[float]:
    """Each loss against its partner in the baseline; positive is worse."""
    return [100 * (loss / other - 1) for loss, other in zip(losses, baseline, strict=True)]


def render_png(
    draw: Callable[[Any, _Document], None], document: _Document, inches: tuple[float, float], dpi: int
) -> bytes:
    """The picture that `draw` makes of a document on a matplotlib figure, in the style of all plots."""
    import matplotlib as mpl  # only `--out` needs it
    from matplotlib.figure import Figure

    from peers.demo.plots import LIGHT, as_png, style

    settings = style(LIGHT)
    settings["font.size"] = 9.5
    with mpl.rc_context(settings):
        figure = Figure(figsize=inches, layout="constrained")
        draw(figure, document)
        return as_png(figure, dpi)
