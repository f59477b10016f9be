"""Reads the command lines of the README and of the getting-started pages, and lists those that CI cannot run."""

import re
from collections.abc import Collection
from pathlib import Path

from tests.paths import ROOT

START_PAGES = ROOT / "docs/start"
RUN_BY = {
    "volunteer.md": "tests/processes/test_first_run.py",
    "founder.md": "tests/processes/test_first_run.py",
    "consortium.md": "tests/processes/test_tutorial.py",
    "cluster.md": "tests/processes/test_cluster.py",
    "own-loop.md": "tests/processes/test_library.py",
}
"""Each of these tests fails unless it has run all of its page's `runnable_commands` lines."""
COVERED_ELSEWHERE = {
    "uv tool install --python 3.11 --torch-backend auto --compile-bytecode git+URL": "tests/lab/install.py",
    "tapestry service install INVITE": "tests/lab/service",
    "tapestry service remove": "tests/lab/service",
    "torchrun ... -m cluster.titan shared/ --module llama3 --config llama3_70b --training.steps 1000000000": (
        "tests/lab/titan"  # with tiny models
    ),
    "make setup && . .venv/bin/activate": ".ci/run",
    "make test": ".ci/run",
    "make demo": "tests/lab/pilot",
}
"""Lines that need an installer, systemd, torchtitan or make itself, each with the lab or script that covers it."""


def code_blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", page.read_text("utf-8"), re.DOTALL)


def commands_on_page(page: Path, sections: Collection[str] = ()) -> list[str]:
    """All lines behind a `$ ` prompt, with their continuations and without comments.

    If `sections` has second-level headings, only the lines below those are returned.
    """
    text = page.read_text("utf-8")
    if sections:
        text = "\n".join(part for part in text.split("\n## ") if part.partition("\n")[0] in sections)
    lines = re.findall(r"^ *\$ (.*)", text.replace("\\\n", ""), re.MULTILINE)
    return [" ".join(line.partition("  # ")[0].split()) for line in lines]


def runnable_commands(page: Path, sections: Collection[str] = ()) -> list[str]:
    return [line for line in commands_on_page(page, sections) if line not in COVERED_ELSEWHERE]
