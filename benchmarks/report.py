"""Formats the tables and plots of all benchmarks."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
from rich.table import Table

INK = "#1c1f24"
MUTED = "#5d6470"


def table(header: Sequence[str], rows: Iterable[Sequence[str]], **style: Any) -> Table:
    """Build a table with names in the first column and figures in the others. `style` is passed to rich's `Table`."""
    grid = Table(**style)
    rows = list(rows)
    # A name of one word cannot be wrapped, so rich would cut it off.
    has_long_names = any(" " in row[0] for row in rows)
    grid.add_column(header[0], no_wrap=not has_long_names)
    for title in header[1:]:
        grid.add_column(title, justify="right")
    for row in rows:
        grid.add_row(*row)
    return grid


def with_range(median: float, bounds: Sequence[float], format_value: Callable[[float], str]) -> str:
    """Format a table cell as `median [min-max]`, or as the median alone if `bounds` is empty."""
    if not bounds:
        return format_value(median)
    # The backslash keeps rich from reading the bracket as markup.
    return f"{format_value(median)} \\[{'-'.join(map(format_value, bounds))}]"


def with_quartiles(shares: Sequence[float]) -> str:
    """Format the median and quartiles of ratios, each of which comes from one pair of measurements."""
    low, middle, high = np.quantile(shares, (0.25, 0.5, 0.75))
    return f"{middle:.1%} (half of the pairs: {low:.1%} to {high:.1%})"


def changes_percent(losses: Iterable[float], baseline: Iterable[float]) -> list[float]:
    """Return by how many per cent each loss exceeds the corresponding one in the baseline."""
    return [100 * (loss / baseline_loss - 1) for loss, baseline_loss in zip(losses, baseline, strict=True)]


def render_png[Document](
    draw: Callable[[Any, Document], None], document: Document, inches: tuple[float, float], dpi: int
) -> bytes:
    """Let `draw` plot a document on a matplotlib figure in the common style, and return the picture as PNG."""
    import matplotlib as mpl  # only `--out` needs it
    from matplotlib.figure import Figure

    from peers.demo.plots import LIGHT, as_png, style

    settings = style(LIGHT)
    settings["font.size"] = 9.5
    with mpl.rc_context(settings):
        figure = Figure(figsize=inches, layout="constrained")
        draw(figure, document)
        return as_png(figure, dpi)
