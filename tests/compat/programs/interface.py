"""Collects everything that the current code offers to programs in one document."""

import contextlib
import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.compat.programs.command_line import commands
from tests.compat.programs.fields import events_of_a_run, files_of_a_member
from tests.compat.programs.names import public_names
from tests.compat.programs.printed import HOW, exit_codes, record_printed_fields
from tests.compat.released import stored

_WRITTEN_IN = "/srv/run"
"""The folder that the released files name as their own."""


def current_interface() -> dict[str, Any]:
    """Collect the current interface. The result has `failed` if a command printed no JSON, and must then not be
    pinned.
    """
    with TemporaryDirectory(prefix="tapestry-programs-") as scratch:
        folder = stored.unpack(stored.FIRST, Path(scratch))
        record = folder / "build" / "build.json"
        record.write_text(record.read_text().replace(_WRITTEN_IN, str(folder)))
        with contextlib.chdir(folder):
            fields, failed = record_printed_fields()
            codes = exit_codes()
    return {
        "names": public_names(),
        "events": events_of_a_run(),
        "files": files_of_a_member(),
        "commands": commands(),
        "exit_codes": codes,
        "printed": _together(fields),
        "printed_how": HOW,
    } | ({"failed": failed} if failed else {})


def as_text(document: Any, indent: str = "") -> str:
    """JSON with one line for each item that holds no further objects or has a type."""
    if not isinstance(document, dict) or "type" in document:
        return json.dumps(document, ensure_ascii=False)
    inner = indent + "  "
    lines = [f"{inner}{json.dumps(key)}: {as_text(value, inner)}" for key, value in document.items()]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}" if lines else "{}"


def _together(fields: dict[str, dict[str, str]]) -> dict[str, dict[str, str]]:
    """Puts commands that print the same under one entry."""
    same: dict[str, list[str]] = {}
    for command in sorted(fields):
        same.setdefault(json.dumps(fields[command]), []).append(command)
    return {"; ".join(commands): json.loads(text) for text, commands in same.items()}
