"""Writes the demo's report, `report.html` and its plots, using nothing but the result document (`result.py`).

The page is rendered from the Jinja templates in `templates/`, which escape every value. It is a single file that has no
scripts and fetches nothing, because its plots are embedded.
"""

import base64
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec
from jinja2 import Environment, PackageLoader, StrictUndefined

from peers.demo import findings, plots
from peers.demo.result import Result
from peers.terminal.figures import format_size
from swarm.sovereignty.ledger import LEDGER_NAME


def _format_fixed(value: float, digits: int = 2) -> str:
    return f"{value:.{digits}f}"


def _encode_png_url(png: bytes) -> str:
    return f"data:image/png;base64,{base64.b64encode(png).decode()}"


_FILTERS: dict[str, Any] = {
    "size": format_size,
    "mean": fmean,
    "fixed": _format_fixed,
    "thousands": "{:,}".format,
    "png": _encode_png_url,
}
_TEMPLATES = Environment(
    loader=PackageLoader("peers.demo"), autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
)
_TEMPLATES.filters.update(_FILTERS)


def write_report(document: Mapping[str, object], folder: Path) -> Path:
    """Write the plots and the page into `folder`, and return the page's path.

    Raises:
        msgspec.ValidationError: The document is not a result of the pilot.
    """
    result = msgspec.convert(document, Result)
    folder.mkdir(parents=True, exist_ok=True)

    light_plots = plots.draw(result, plots.LIGHT)
    dark_plots = plots.draw(result, plots.DARK)
    for name, png in light_plots.items():
        (folder / f"{name}.png").write_bytes(png)

    ledger_links: dict[str, str] = {}
    for peer in result.bytes_sent:
        link = f"peers/{peer}/{LEDGER_NAME}"
        if (folder / link).is_file():
            ledger_links[peer] = link

    page = _TEMPLATES.get_template("report.html").render(
        result=result,
        findings=findings,
        names=findings.peer_names(result),
        light=light_plots,
        dark=dark_plots,
        colours=[plots.colours(result, theme) for theme in (plots.LIGHT, plots.DARK)],
        ledgers=ledger_links,
    )
    path = folder / "report.html"
    path.write_text(page, encoding="utf-8")
    return path
