"""Tests that programs written against any release keep working.

Each COMMIT.json in this folder pins what one release promised: its Python names, events, file formats, commands and
printed JSON. The test describes today's code in the same form, and fails for every promise that is no longer kept,
unless `corrected.py` lists it as a deliberate correction.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.compat.programs.compare import find_breaks
from tests.compat.programs.corrected import CORRECTED
from tests.long import LONG
from tests.paths import ROOT

ADVICE = "Never edit a pinned file. If the release itself was wrong, add the place and the reason to corrected.py."


def describe_current_interface(folder: Path) -> dict[str, Any]:
    """Describe today's code in a process of its own, because that replaces modules and signal handlers."""
    file = folder / "now.json"
    subprocess.run([sys.executable, "-m", "tests.compat.programs", "--now", file], check=True, cwd=ROOT)
    return json.loads(file.read_bytes())


@LONG
def test_programs_written_against_a_release_keep_working(tmp_path: Path) -> None:
    pinned_files = sorted(Path(__file__).parent.glob("*.json"))
    assert pinned_files
    current = describe_current_interface(tmp_path)

    complaints = []
    used_corrections = set()
    for file in pinned_files:
        for broken_promise in find_breaks(json.loads(file.read_bytes()), current):
            if broken_promise.place in CORRECTED:
                used_corrections.add(broken_promise.place)
            else:
                complaints.append(f"release {file.stem}, {broken_promise}")

    if complaints:
        pytest.fail("\n".join([f"{len(complaints)} promises are not kept:", *complaints, ADVICE]), pytrace=False)
    assert used_corrections == CORRECTED.keys(), "corrected.py has an entry that is not needed"
