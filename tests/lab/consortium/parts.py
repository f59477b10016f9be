"""Keeps the results of a long suite's parts, so that it goes on after an interruption."""

import json
import resource
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.harness import current_commit, print_progress


def load_or_compute(file: Path, work: Callable[..., dict[str, Any]], *arguments: object) -> dict[str, Any]:
    """The result of a part, which is made unless `file` has it."""
    if not file.exists():
        print_progress(f"{file.stem} begins")
        before_s = _cpu_s()
        made = work(*arguments) | {"commit": current_commit(), "cpu_s": round(_cpu_s() - before_s)}
        file.with_suffix(".new").write_text(json.dumps(made))
        file.with_suffix(".new").replace(file)
        print_progress(f"{file.stem} is done: {made.get('loss', '')}")
    return json.loads(file.read_text())


def _cpu_s() -> float:
    return sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
