"""Starts Python programs outside a sandbox without importing torch again, by forking them from the tests' fork server.

Of signals, only SIGINT reaches such a program. Any other one that ends its command kills it.
"""

import importlib
import os
import runpy
import shlex
import sys
from pathlib import Path

from tests.unit.fork_server import shared_fork_server


def forked_interpreter() -> tuple[str, ...]:
    """Return a command that works like `python`, for `[-u] SCRIPT ...` and `-m MODULE ...`."""
    return (*shared_fork_server(), "tests.processes.forking")


def write_forked_interpreter(folder: Path) -> Path:
    """Write that command as an executable file. torchrun starts its ranks with the one that PYTHON_EXEC names."""
    path = folder / "forked-python"
    path.write_text(f'#!/bin/sh\nexec {shlex.join(forked_interpreter())} "$@"\n')
    path.chmod(0o755)
    return path


def _start_like_a_new_interpreter() -> None:
    """Take the seed, the threads and the `sitecustomize` that a new process would have, in place of the server's."""
    import torch

    torch.seed()
    torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    for folder in filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)):
        sys.path.insert(0, folder)
        if Path(folder, "sitecustomize.py").exists():
            sys.modules.pop("sitecustomize", None)
            importlib.import_module("sitecustomize")


def _run_program(arguments: list[str]) -> None:
    match arguments:
        case ["-u", *rest]:
            sys.stdout.reconfigure(line_buffering=True)
            _run_program(rest)
        case ["-m", module, *rest]:
            sys.argv[:] = [module, *rest]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [script, *_]:
            sys.argv[:] = arguments
            sys.path.insert(0, str(Path(script).absolute().parent))
            runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    _start_like_a_new_interpreter()
    _run_program(sys.argv[1:])
