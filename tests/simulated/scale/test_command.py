"""The message of `python -m tests.simulated.scale` when a swarm was not good enough."""

import json
import sys
from pathlib import Path

import pytest

from tests.simulated.scale import __main__ as command


def test_a_failure_names_its_command_and_is_in_the_summary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "found.json"
    wanted = "python -m tests.simulated.scale --peers 8 --rounds 2 --regions 2 --churn-percent 0 --seed 3"
    monkeypatch.setattr(sys, "argv", [*wanted.split()[2:], "--summary", str(path)])
    monkeypatch.setattr(command, "_WANTED_SHARE", 1.1)
    assert command.main() == 1
    assert capsys.readouterr().err.strip().endswith(wanted)
    found = json.loads(path.read_text())
    assert (found["failed"], found["peers"], found["rounds"]) == (True, 8, 2)
    assert found["command"].endswith(wanted)
