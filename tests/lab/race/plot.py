"""Draws held-out loss against time, with one panel for each link."""

from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.report import MUTED
from peers.demo.plots import LIGHT, style
from tests.lab.race.verdict import OURS, PATCHED, THEIRS, Row

_LINES = {OURS: ("#1f6feb", "-"), THEIRS: ("#d1600a", "-"), PATCHED: ("#d1600a", ":")}


def draw(links: list[Row], path: Path) -> None:
    with mpl.rc_context(style(LIGHT) | {"font.size": 9.5}):
        figure = Figure(figsize=(9, 3.4), layout="constrained")
        panels = figure.subplots(1, len(links), sharey=True, squeeze=False)[0]
        for axes, link in zip(panels, links, strict=True):
            for contestant in link["contestants"]:
                colour, line = _LINES[contestant["name"]]
                axes.plot(*zip(*contestant["curve"][1:], strict=True), line, color=colour, label=contestant["name"])
            axes.axhline(link["target_bits_per_byte"], color=MUTED, linewidth=0.8, linestyle="--", label="target")
            axes.set(title=f"four peers, {link['link_mbit']} Mbit/s up (scale model)", xlabel="seconds")
        panels[0].set(ylabel="held-out bits per byte")
        panels[0].legend()
        figure.savefig(path, dpi=130)
