"""Keeps the results of a long lab's parts, so that it can resume after an interruption."""

import json
import resource
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.harness import current_commit, print_progress


def load_or_compute(file: Path, work: Callable[..., dict[str, Any]], *arguments: object) -> dict[str, Any]:
    """Return the result in `file`, after computing it with `work(*arguments)` if the file does not exist yet."""
    if not file.exists():
        print_progress(f"{file.stem} begins")
        before_s = _cpu_s()
        result = work(*arguments) | {"commit": current_commit(), "cpu_s": round(_cpu_s() - before_s)}
        file.with_suffix(".new").write_text(json.dumps(result))
        file.with_suffix(".new").replace(file)
        print_progress(f"{file.stem} is done: {result.get('loss', '')}")
    return json.loads(file.read_text())


def _cpu_s() -> float:
    return sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
