"""The message of `python -m tests.lab.sigkills` when a check fails; the run itself has a target of its own."""

import json
import sys
from pathlib import Path

import pytest

from tests.lab import sigkills


def test_a_failure_names_its_seed_and_is_in_the_summary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(_count: int, _seed: int, _folder: Path) -> dict[str, object]:
        raise AssertionError("no round")

    path = tmp_path / "found.json"
    monkeypatch.setattr(sigkills, "run", run)
    monkeypatch.setattr(sys, "argv", ["sigkills", "--seed", "7", "--summary", str(path)])
    assert sigkills.main() == 1
    assert "python -m tests.lab.sigkills --count 100 --seed 7" in capsys.readouterr().out
    assert json.loads(path.read_text())["failed"] == "no round"
