"""Runs `tapestry data show`."""

import json
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from peers.cli.app import app


def shown(folder: Path) -> dict[str, Any]:
    result = CliRunner().invoke(app, ["data", "show", str(folder), "--json"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)
