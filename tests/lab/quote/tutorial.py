"""The first two steps of docs/start/founder.md, which make the text and found the run in the current folder.

The text comes from `pydoc`, as in the tutorial, so it differs a little between versions of Python.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from peers.machine.accelerator import CPU_TFLOPS
from swarm.charter import files
from swarm.charter.manifest import Charter
from tests.processes.commands import run_json

PYTHIA = "EleutherAI/pythia-14m"
TEXT = Path("text/python.txt")
_MODULES = ("argparse", "collections", "datetime", "decimal", "logging", "mailbox", "pathlib", "typing", "unittest")


class Founded(NamedTuple):
    charter: Charter
    printed: dict[str, Any]
    """The output of `found --json`."""


def prepare_text(model: str) -> None:
    """Write the training text, and pack it for a model."""
    TEXT.parent.mkdir()
    TEXT.write_bytes(subprocess.check_output([sys.executable, "-m", "pydoc", *_MODULES]))
    run_json("corpus", "pack", TEXT.parent, "--out", "packed", "--tokenizer", model, "--licence", "PSF-2.0")


def found(folder: str, model: str, *options: object) -> Founded:
    """Found the run for one CPU."""
    answers = ("--peers", 1, "--tflops", CPU_TFLOPS)
    printed = run_json(
        "found", folder, "--name", "my run", "--corpus", "packed", "--public", "--adopt", model, *answers, *options
    )
    return Founded(files.read(Path(folder, "charter.toml")).charter, printed)
