"""torch's data loading workers, compiled models and distributed ranks work inside the trainer's sandbox."""

import sys
from pathlib import Path

import pytest

from swarm.sandbox import levels
from tests.long import LONG
from tests.unit.sandbox.launch import PROGRAMS_FOLDER, run_in_sandbox


@LONG
def test_torch_works_in_the_sandbox(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()

    result = run_in_sandbox(tmp_path, [sys.executable, str(PROGRAMS_FOLDER / "use_torch.py")])

    if not levels.is_enough(result.isolation, levels.NAMESPACES):
        pytest.skip(f"this machine reaches only {result.isolation}: {result.detail}")
    assert result.exit_code == 0, result.stderr
