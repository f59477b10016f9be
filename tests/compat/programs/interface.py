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
    """Describe the current interface. If a command printed no JSON, the result has "failed" and must not be pinned."""
    with TemporaryDirectory(prefix="tapestry-programs-") as scratch:
        folder = stored.unpack(stored.FIRST, Path(scratch))
        manifest = folder / "build" / "build.json"
        manifest.write_text(manifest.read_text().replace(_WRITTEN_IN, str(folder)))
        with contextlib.chdir(folder):
            printed_fields, failed = record_printed_fields()
            codes = exit_codes()

    interface = {
        "names": public_names(),
        "events": events_of_a_run(),
        "files": files_of_a_member(),
        "commands": commands(),
        "exit_codes": codes,
        "printed": _merge_equal_entries(printed_fields),
        "printed_how": HOW,
    }
    if failed:
        interface["failed"] = failed
    return interface


def as_text(document: Any, indent: str = "") -> str:
    """Format a description as indented JSON, with each parameter, field or option on one line."""
    if not isinstance(document, dict) or "type" in document or not document:
        return json.dumps(document, ensure_ascii=False)
    inner_indent = indent + "  "
    lines = [f"{inner_indent}{json.dumps(key)}: {as_text(value, inner_indent)}" for key, value in document.items()]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def _merge_equal_entries(fields_by_command: dict[str, dict[str, str]]) -> dict[str, dict[str, str]]:
    """Put commands that print the same fields under one key, with semicolons between their names."""
    commands_by_fields: dict[str, list[str]] = {}
    for command in sorted(fields_by_command):
        commands_by_fields.setdefault(json.dumps(fields_by_command[command]), []).append(command)
    return {"; ".join(names): json.loads(fields) for fields, names in commands_by_fields.items()}
