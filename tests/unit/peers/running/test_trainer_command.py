"""`--trainer CMD` replaces the built-in trainer by a user's script. Its command is split, and its program looked up."""

import sys
from pathlib import Path

import pytest

from peers.running.checks import parse_trainer_command
from swarm.errors import UsageError


@pytest.mark.parametrize("python", ["python", "python3"])
def test_bare_python_means_the_interpreter_that_runs_tapestry(
    python: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python_on_path = tmp_path / python
    python_on_path.write_text("#!/bin/sh\nexit 127\n")
    python_on_path.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    assert parse_trainer_command(f"{python} 'my train.py' --fast") == (sys.executable, "my train.py", "--fast")
    # A full path still chooses another interpreter.
    assert parse_trainer_command(f"{python_on_path} train.py") == (str(python_on_path), "train.py")


def test_no_command_gives_an_empty_argv() -> None:
    assert parse_trainer_command(None) == ()


@pytest.mark.parametrize("text", ["", "no-such-program-here train.py", "python 'unclosed"])
def test_a_command_that_cannot_start_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--trainer"):
        parse_trainer_command(text)
