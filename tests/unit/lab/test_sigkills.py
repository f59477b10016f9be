"""Tests how the lab that kills peers at random reports a failure. No peer is started here."""

import json
import sys
from pathlib import Path

import pytest

from tests.lab import sigkills


def test_a_failure_names_its_seed_and_is_in_the_summary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def failing_run(_count: int, _seed: int, _folder: Path) -> dict[str, object]:
        raise AssertionError("no round")

    summary_file = tmp_path / "summary.json"
    monkeypatch.setattr(sigkills, "run", failing_run)
    monkeypatch.setattr(sys, "argv", ["sigkills", "--seed", "7", "--summary", str(summary_file)])

    exit_code = sigkills.main()

    assert exit_code == 1
    command_to_reproduce = "python -m tests.lab.sigkills --count 100 --seed 7"  # 100 kills is the default
    assert command_to_reproduce in capsys.readouterr().out
    assert json.loads(summary_file.read_text())["failed"] == "no round"
