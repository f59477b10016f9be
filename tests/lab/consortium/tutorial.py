"""Reads the commands of docs/start/consortium.md, and types them in the current folder."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.pages import START_PAGES, runnable_commands
from tests.paths import ROOT
from tests.processes.commands import ENVIRONMENT, Peer, run_json, wait_for, wait_for_bootstrap

PAGE = START_PAGES / "consortium.md"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
_LIMIT_S = 7200.0

Start = Callable[[str, str, Sequence[str]], Peer]
"""Starts a command with its arguments, on the machine of a member or of the `bootstrap` node."""


class Tutorial:
    """The page's lines in four parts. `changed` gives options other values, such as another model to `--adopt`."""

    def __init__(self, changed: Mapping[str, object]) -> None:
        text = "\n".join(runnable_commands(PAGE))
        for option, value in changed.items():
            text, count = re.subn(rf"(?<={option} )\S+", shlex.quote(str(value)), text)
            assert count, f"the tutorial has no {option}"
        lines = text.splitlines()

        def line_of(command: str) -> int:
            return next(index for index, line in enumerate(lines) if line.startswith(f"tapestry {command} "))

        node = line_of("bootstrap")
        export = line_of("export")
        audit = line_of("audit")
        self._before = lines[:node]
        self._training = lines[node:export]
        self._after = lines[export : audit + 1]
        (self._build,) = lines[audit + 1 :]
        self.invitations: dict[str, str] = {}

    @property
    def folder(self) -> str:
        """The folder in which the page works."""
        return next(line.removeprefix("cd ") for line in self._before if line.startswith("cd "))

    def prepare(self) -> None:
        """Run the page's commands up to the draft of the charter. This changes into `folder`."""
        _type(self._before)

    def train(self, start: Start) -> dict[str, Peer]:
        """Return the members' peers once they have ended. The bootstrap node keeps running."""
        entrance, *joins = (shlex.split(line)[1:] for line in self._training)
        node = start("bootstrap", entrance[0], [*entrance[1:], "--json"])
        self.invitations = wait_for_bootstrap(node)["invitations"]
        peers = {value_of("--state", argv): self.join(start, argv) for argv in joins}
        reported_round = 0

        def have_ended() -> bool:
            nonlocal reported_round
            for name, peer in peers.items():
                assert not peer.process.poll(), f"{name}: {peer.stdout}{peer.stderr}"
            newest = max(peer.round for peer in peers.values())
            if newest > reported_round:
                reported_round = newest
                print(f"round {newest}", file=sys.stderr, flush=True)
            return all(peer.process.returncode == 0 for peer in peers.values())

        wait_for("the peers' end", have_ended, _LIMIT_S)
        return peers

    def join(self, start: Start, argv: Sequence[str]) -> Peer:
        name = value_of("--state", argv)
        return start(name, argv[0], [self.invitations[name] if word == "INVITATION" else word for word in argv[1:]])

    def use(self) -> dict[str, Any]:
        """Run the page's commands from the export to the audit, and return their JSON documents by command name."""
        return _type(self._after)

    @property
    def build_arguments(self) -> list[str]:
        """The arguments with which Berlin builds its own model."""
        return shlex.split(self._build)[1:]


def value_of(option: str, argv: Sequence[str]) -> str:
    return argv[argv.index(option) + 1]


def _type(lines: Sequence[str]) -> dict[str, Any]:
    """Run command lines, and return the JSON documents of the `tapestry` commands by name.

    For a `tapestry` command, Bash only expands the arguments. The command runs in this process, which has imported
    torch already.
    """
    documents: dict[str, Any] = {}
    for line in lines:
        print("$", line, file=sys.stderr, flush=True)
        program, *argv = shlex.split(line)
        if program == "cd":
            os.chdir(*argv)
        elif program == "tapestry":
            documents[argv[0]] = run_json(*_bash(line.replace("tapestry", r"printf '%s\n'", 1)).splitlines())
        else:
            _bash(line)
    return documents


def _bash(line: str) -> str:
    environment = ENVIRONMENT | {"PATH": PATH, "PYTHONPATH": str(ROOT)}
    return subprocess.check_output(("bash", "-e", "-c", line), env=environment, text=True)
