"""Reads the commands and code blocks from the pages of the manual, so that tests can run exactly what a page shows."""

import re
from collections.abc import Collection
from pathlib import Path

from tests.paths import ROOT

START_PAGES = ROOT / "docs/start"
RUN_BY = {
    "friends.md": "tests/processes/test_start.py",
    "volunteer.md": "tests/processes/test_first_run.py",
    "founder.md": "tests/processes/test_first_run.py",
    "consortium.md": "tests/processes/test_tutorial.py",
    "cluster.md": "tests/processes/test_cluster.py",
    "own-loop.md": "tests/processes/test_library.py",
    "researcher.md": "tests/processes/test_researcher.py",
}
"""The test that runs each getting-started page. It fails unless it has run all of the page's `runnable_commands`."""
COVERED_ELSEWHERE = {
    "uv tool install --python 3.14 --torch-backend auto --compile-bytecode .": "tests/lab/install.py",
    "uv tool install --python 3.14 --torch-backend auto --compile-bytecode git+URL": "tests/lab/install.py",
    "tapestry service install INVITE": "tests/lab/service",
    "tapestry service remove": "tests/lab/service",
    "torchrun ... -m cluster.titan shared/ --module llama3 --config llama3_70b --training.steps 1000000000": (
        "tests/lab/titan"  # with tiny models
    ),
    "make setup && . .venv/bin/activate": ".ci/run",
    "make test": ".ci/run",
    "make demo": "tests/lab/pilot",
}
"""Commands that need an installer, systemd, torchtitan or make itself, each with the lab or script that covers it."""


def code_blocks(page: Path, language: str) -> list[str]:
    """Return the contents of a page's fenced code blocks in this language."""
    return re.findall(rf"```{language}\n(.*?)```", page.read_text("utf-8"), re.DOTALL)


def commands_on_page(page: Path, sections: Collection[str] = ()) -> list[str]:
    """Return every command behind a `$ ` prompt as one line, without its comment.

    If `sections` names second-level headings, only the commands below those are returned.
    """
    text = page.read_text("utf-8")
    if sections:
        chosen = [section for section in text.split("\n## ") if section.partition("\n")[0] in sections]
        text = "\n".join(chosen)

    without_continuations = text.replace("\\\n", "")
    lines = re.findall(r"^ *\$ (.*)", without_continuations, re.MULTILINE)
    without_comments = [line.partition("  # ")[0] for line in lines]
    return [" ".join(line.split()) for line in without_comments]


def runnable_commands(page: Path, sections: Collection[str] = ()) -> list[str]:
    """Return the commands of a page that a test can run, which are all but those in `COVERED_ELSEWHERE`."""
    return [line for line in commands_on_page(page, sections) if line not in COVERED_ELSEWHERE]
