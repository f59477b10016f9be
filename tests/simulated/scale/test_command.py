"""Tests what `python -m tests.simulated.scale` reports when its swarm has counted too few peers."""

import json
import sys
from pathlib import Path

import pytest

from tests.simulated.scale import __main__ as program

OPTIONS = "--peers 8 --rounds 2 --regions 2 --churn-percent 0 --seed 3"
COMMAND = f"python -m tests.simulated.scale {OPTIONS}"


def test_a_failure_names_its_command_and_is_in_the_summary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    summary_path = tmp_path / "summary.json"
    monkeypatch.setattr(sys, "argv", ["scale", *OPTIONS.split(), "--summary", str(summary_path)])
    monkeypatch.setattr(program, "_MIN_COUNTED_SHARE", 1.1)  # no swarm can reach this

    assert program.main() == 1

    assert capsys.readouterr().err.strip().endswith(COMMAND)
    summary = json.loads(summary_path.read_text())
    assert summary["failed"] is True
    assert summary["peers"] == 8
    assert summary["rounds"] == 2
    assert summary["command"].endswith(COMMAND)
