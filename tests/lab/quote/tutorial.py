"""The first two steps of docs/start/founder.md, which make the text and found the run in the current folder.

The text comes from `pydoc`, as in the tutorial, so it differs a little between versions of Python.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

from peers.machine.accelerator import CPU_TFLOPS, GPU_TFLOPS
from swarm.charter import files
from swarm.charter.manifest import Charter
from tests.processes.commands import run_json

PYTHIA = "EleutherAI/pythia-14m"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
TFLOPS = {"CPU": CPU_TFLOPS, "gaming GPU": GPU_TFLOPS}
TEXT = Path("text/python.txt")
HELD_OUT = Path("held-out/python.txt")
_MODULES = {
    TEXT: ("argparse", "collections", "datetime", "decimal", "logging", "mailbox", "pathlib", "typing", "unittest"),
    HELD_OUT: ("tarfile",),
}


class Founded(NamedTuple):
    charter: Charter
    printed: dict[str, Any]
    """The output of `found --json`."""


def prepare_text(model: str) -> None:
    """Write the training text and the held-out text, and pack the former for a model."""
    for path, modules in _MODULES.items():
        path.parent.mkdir()
        path.write_bytes(subprocess.check_output([sys.executable, "-m", "pydoc", *modules]))
    run_json("corpus", "pack", TEXT.parent, "--out", "packed", "--tokenizer", model, "--licence", "PSF-2.0")


def found(folder: str, model: str, machine: str, *options: object) -> Founded:
    """Found the run for one machine of a kind in `TFLOPS`."""
    answers = ("--peers", 1, "--tflops", TFLOPS[machine])
    printed = run_json(
        "found", folder, "--name", "my run", "--corpus", "packed", "--public", "--adopt", model, *answers, *options
    )
    return Founded(files.read(Path(folder, "charter.toml")).charter, printed)
