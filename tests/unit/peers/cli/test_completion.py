"""Shells can complete `tapestry`'s commands and options, and get their answers without slow imports.

A shell sets `_TAPESTRY_COMPLETE` to ask the command either for a script to install, or for completions. Bash runs its
script for real here, while the requests of zsh and fish are imitated.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

from tests.long import LONG

PROGRAMS = Path(sys.executable).parent
RUN_AND_LIST_SLOW_IMPORTS_SCRIPT = """
import sys
from peers.cli import main

sys.argv = ["tapestry"]
try:
    main()
finally:
    slow_imports = {"torch", "hivemind", "transformers", "datasets", "matplotlib"} & set(sys.modules)
    sys.stderr.write(",".join(slow_imports))
"""
CALL_BASH_COMPLETION = r"""
function_name=$(complete -p tapestry | sed "s/.*-F \([a-z_]*\) .*/\1/")
$function_name tapestry
printf "%s\n" "${COMPREPLY[@]}"
"""
"""Calls the function that is registered for `tapestry`, as bash does for the Tab key, and prints its answers."""


def run_quietly(argv: Sequence[str | Path], variables: dict[str, str]) -> str:
    """Run a program with more environment variables, and return its output. It must succeed without any message."""
    process = subprocess.run(argv, env=os.environ | variables, capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 0, process.stderr
    assert process.stderr == ""
    return process.stdout


@cache
def completion_script(shell: str) -> str:
    return run_quietly([PROGRAMS / "tapestry"], {"_TAPESTRY_COMPLETE": f"source_{shell}"})


def complete_in_bash(line: str) -> list[str]:
    """Return the completions that bash offers for the last word of a line."""
    words = line.split()
    typed_so_far = f"COMP_WORDS=({shlex.join(words)}); COMP_CWORD={len(words) - 1}"
    script = "\n".join([completion_script("bash"), typed_so_far, CALL_BASH_COMPLETION])
    return run_quietly(["bash", "--norc", "-c", script], {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}).split()


@LONG
def test_bash_completes_commands_options_and_choices() -> None:
    assert complete_in_bash("tapestry do") == ["doctor"]
    assert complete_in_bash("tapestry charter s") == ["sign", "show"]
    assert complete_in_bash("tapestry peer --max") == ["--max-rounds"]
    assert complete_in_bash("tapestry peer --device c") == ["cpu", "cuda"]
    assert complete_in_bash("tapestry nonsense x") == []


@LONG
@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_zsh_and_fish_get_answers_with_descriptions(shell: str) -> None:
    request = {
        "_TAPESTRY_COMPLETE": f"complete_{shell}",
        "_TYPER_COMPLETE_ARGS": "tapestry jo",
        "_TYPER_COMPLETE_FISH_ACTION": "get-args",
        "_TYPER_COMPLETE_WORD_TO_COMPLETE": "jo",
    }

    answer = run_quietly([sys.executable, "-c", RUN_AND_LIST_SLOW_IMPORTS_SCRIPT], request)

    assert "join" in answer
    assert "Train in a run" in answer
    assert "bench" not in answer
    assert "tapestry" in completion_script(shell)
    assert f"complete_{shell}" in completion_script(shell)
