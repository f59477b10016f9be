"""`tapestry peer --trainer CMD`: the words of a command, and the program they name."""

import sys
from pathlib import Path

import pytest

from peers.running.checks import parse_trainer_command
from swarm.errors import UsageError


@pytest.mark.parametrize("python", ["python", "python3"])
def test_a_bare_python_is_the_one_that_runs_tapestry_whatever_the_path_says(
    python: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / python
    other.write_text("#!/bin/sh\nexit 127\n")
    other.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert parse_trainer_command(f"{python} 'my train.py' --fast") == (sys.executable, "my train.py", "--fast")
    assert parse_trainer_command(f"{other} train.py") == (str(other), "train.py")


def test_no_command_is_no_words() -> None:
    assert parse_trainer_command(None) == ()


@pytest.mark.parametrize("text", ["", "no-such-program-here train.py", "python 'unclosed"])
def test_a_command_that_cannot_start_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--trainer"):
        parse_trainer_command(text)
