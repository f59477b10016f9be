"""torch's workers, compiled models and ranks work inside the sandbox."""

import sys
from pathlib import Path

import pytest

from swarm.sandbox import levels
from tests.long import LONG, long_after
from tests.unit.sandbox.launch import HERE, start_one


@LONG
@pytest.mark.parametrize(
    "what",
    long_after(1, ("fork", "spawn", "gloo", "compile")),
)
def test_torch_works_in_the_sandbox(tmp_path: Path, what: str) -> None:
    (tmp_path / "data").mkdir()
    reported, code, errors = start_one(tmp_path, "it", [sys.executable, str(HERE / "libraries.py"), what])
    if not levels.is_enough(reported["isolation"], levels.NAMESPACES):
        pytest.skip(f"this machine reaches only {reported['isolation']}: {reported['detail']}")
    assert code == 0, errors
