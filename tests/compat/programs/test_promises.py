"""Programs written against any release keep working: compares the file pinned for it with today's code."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.programs.compare import find_breaks
from tests.compat.programs.corrected import CORRECTED

FOLDER = Path(__file__).parent
NEVER_EDIT = "Never edit a pinned file. Where the release itself was wrong, corrected.py takes the place and why."


def test_programs_written_against_a_release_keep_working(tmp_path: Path) -> None:
    file = tmp_path / "now.json"
    subprocess.run([sys.executable, "-m", "tests.compat.programs", "--now", file], check=True, cwd=FOLDER.parents[2])
    now = json.loads(file.read_bytes())
    pinned = {path.stem: json.loads(path.read_bytes()) for path in sorted(FOLDER.glob("*.json"))}
    assert pinned, "the first release is pinned"
    found = [(release, broken) for release, promised in pinned.items() for broken in find_breaks(promised, now)]
    lines = [f"release {release}, {broken}" for release, broken in found if broken.place not in CORRECTED]
    if lines:
        pytest.fail("\n".join([f"{len(lines)} promises are not kept:", *lines, NEVER_EDIT]), pytrace=False)
    assert CORRECTED.keys() <= {broken.place for _, broken in found}, "a correction that corrects nothing"
