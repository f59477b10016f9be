"""Runs the model checker Spin on a model in `spec/`, and reads its report."""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.paths import ROOT

MODELS = ROOT / "spec"
MISSING = (
    "this needs the model checker Spin and gcc on the PATH; on Debian: apt-get install spin gcc "
    "(the packages named spin on PyPI and conda-forge are another program)"
)
_VIOLATED = "violated: "
"""How `spec/require.pml` begins the last line of a counterexample."""
_INCOMPLETE = ("Search not completed", "max search depth too small", "out of memory", "-DMEMLIM bound")
"""Spin's warnings that it has not visited every state. It may report no errors all the same."""
_MEMORY_LIMIT_MB = 4096
_TIME_LIMIT_S = 300
# All steps use global variables, so partial order reduction would save nothing. Compressing states costs time.
_COMPILER_OPTIONS = ("-w", "-DSAFETY", "-DNOREDUCE", "-DNOFAIR", "-DNOCOMP", f"-DMEMLIM={_MEMORY_LIMIT_MB}")


@dataclass(frozen=True)
class Strategy:
    """How a verifier is built and run. Each stores whole states, so the choice affects the time but not the verdict."""

    compiler_options: tuple[str, ...]
    hash_table_bits: int


PROVE = Strategy(("-O1",), hash_table_bits=23)
"""Depth first, which is the quicker way to visit millions of states."""
REFUTE = Strategy(("-O0", "-DBFS"), hash_table_bits=20)
"""Breadth first, which finds a shortest counterexample. That usually takes less time than optimising would."""


@dataclass(frozen=True)
class Search:
    """The outcome of a search, which ends at the first violation or when it has visited every state."""

    states: int
    depth: int
    seconds: float
    """The time of the search, without that of compiling the model."""
    violated: str | None
    """The name of the violated property, or None if all hold."""
    counterexample: tuple[str, ...]
    """The steps that lead to the violation."""


def find_version() -> str | None:
    """Return Spin's version, or None if Spin or the compiler that it needs is missing."""
    if shutil.which("spin") is None or shutil.which("gcc") is None:
        return None
    output = subprocess.run(["spin", "-V"], capture_output=True, text=True).stdout
    version = re.match(r"Spin Version (\S+)", output)
    return version[1] if version else None


def search(model: str, switches: Sequence[str], strategy: Strategy) -> Search:
    """Search a model's states for a violation.

    Args:
        model: The name of a file in `spec/`.
        switches: Definitions for the preprocessor, each as NAME or NAME=VALUE.

    Raises:
        RuntimeError: The model does not compile, or the search ended without a verdict.
    """
    definitions = [f"-D{switch}" for switch in switches]
    with tempfile.TemporaryDirectory() as name:
        # Spin writes the verifier into the working folder, and the counterexample may go beside the model.
        folder = Path(name)
        shutil.copytree(MODELS, folder, dirs_exist_ok=True)
        _run(folder, "spin", *definitions, "-a", model)
        _run(folder, "gcc", *_COMPILER_OPTIONS, *strategy.compiler_options, "-o", "pan", "pan.c")
        report = _run(folder, "./pan", f"-w{strategy.hash_table_bits}")

        violated = None
        steps: list[str] = []
        if int(_find(r"errors: (\d+)", report)) > 0:
            replay = _run(folder, "spin", *definitions, "-t", "-T", "-B", model)
            violated = _find(rf"(?m)^{_VIOLATED}(.+)", replay)
            steps = replay.partition(_VIOLATED)[0].splitlines()
        elif any(warning in report for warning in _INCOMPLETE):
            raise RuntimeError(f"the search of {model} is incomplete:\n{report}")

    return Search(
        # Spin rounds large counts, and prints them with an exponent.
        states=int(float(_find(r"(\S+) states, stored", report))),
        depth=int(_find(r"depth reached (\d+)", report)),
        seconds=float(_find(r"elapsed time (\S+) seconds", report)),
        violated=violated,
        counterexample=tuple(steps),
    )


def _find(pattern: str, output: str) -> str:
    """Return the first group of a pattern that Spin's output must contain."""
    match = re.search(pattern, output)
    if match is None:
        raise RuntimeError(f"Spin's output lacks {pattern!r}:\n{output}")
    return match[1]


def _run(folder: Path, *command: str) -> str:
    """Run a command in a folder and return its output. If it fails, raise an error that quotes the output's end."""
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=_TIME_LIMIT_S)
    if process.returncode:
        output = process.stdout + process.stderr
        raise RuntimeError(f"{command[0]} ended with {process.returncode}: {output[-2000:]}")
    return process.stdout
