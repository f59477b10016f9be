"""Fills a data folder, and runs `tapestry data show` on it."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.command_line import tapestry
from tests.unit.peers.data.policies import DataSet, write_policy


def write_data_folder(folder: Path, files: dict[str, bytes], *, patterns: Sequence[str] = ()) -> Path:
    """Write files into a folder, and return it. With `patterns`, also write a policy that labels those as open."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    if patterns:
        write_policy(folder, DataSet("texts", "open", "shared-base", list(patterns)))
    return folder


def data_show_report(folder: Path) -> dict[str, Any]:
    """Return the document that `tapestry data show --json` prints."""
    return json.loads(tapestry("data", "show", folder, "--json"))
