"""Writes the pilot's report from the result document alone: `report.html`, by the files in `templates/`, and its plots.

The page is one file without scripts, and fetches nothing. Jinja escapes every value that enters it.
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


def _fixed(value: float, digits: int = 2) -> str:
    return f"{value:.{digits}f}"


def _png(data: bytes) -> str:
    return f"data:image/png;base64,{base64.b64encode(data).decode()}"


_FILTERS: dict[str, Any] = {
    "size": format_size,
    "mean": fmean,
    "fixed": _fixed,
    "thousands": "{:,}".format,
    "png": _png,
}
_TEMPLATES = Environment(
    loader=PackageLoader("peers.demo"), autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
)
_TEMPLATES.filters.update(_FILTERS)


def write_report(document: Mapping[str, object], folder: Path) -> Path:
    """Writes the plots and the page into `folder` and returns the page's path.

    Raises:
        msgspec.ValidationError: the document is not one of the pilot's.
    """
    result = msgspec.convert(document, Result)
    folder.mkdir(parents=True, exist_ok=True)
    light, dark = plots.draw(result, plots.LIGHT), plots.draw(result, plots.DARK)
    for name, png in light.items():
        (folder / f"{name}.png").write_bytes(png)
    ledgers = {peer: f"peers/{peer}/{LEDGER_NAME}" for peer in result.bytes_sent}
    page = _TEMPLATES.get_template("report.html").render(
        result=result,
        findings=findings,
        names=findings.peer_names(result),
        light=light,
        dark=dark,
        colours=[plots.colours(result, theme) for theme in (plots.LIGHT, plots.DARK)],
        ledgers={peer: link for peer, link in ledgers.items() if (folder / link).is_file()},
    )
    path = folder / "report.html"
    path.write_text(page, encoding="utf-8")
    return path
