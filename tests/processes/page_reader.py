"""Follows a getting-started page as its reader would: every command line, in the page's order."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Collection, Mapping
from contextlib import ExitStack, chdir, closing
from pathlib import Path
from typing import Self
from unittest.mock import patch

from benchmarks.python_reference import reference_pages
from peers.running.state_folders import bootstrap_folder, state_folder_for
from swarm.charter import files
from swarm.net.invite import decode
from tests.pages import runnable_commands
from tests.paths import ROOT
from tests.processes.commands import ENVIRONMENT, LIMIT_S, Peer, RunningCommand, Terminal, run_in_process, wait_for
from tests.processes.conftest import LOOPBACK

_PYDOC_LINE = re.compile(r"python3? -m pydoc (?P<modules>[\w ]+) > (?P<file>\S+)")
_CHARACTERS_PER_MODULE = 40_000


class PageReader(ExitStack):
    """Works in `folder`, which stands for a clone. On exit it ends its processes, and fails if a line was not run.

    Each method takes the beginning of a line, and first runs all lines before that one. `more` is appended to the line,
    and is only for smaller sizes, loopback addresses and `--json`. `values` replaces placeholders and models' names.
    `sections` limits the reader to those headings of the page.
    """

    def __init__(
        self, page: Path, folder: Path, values: Mapping[str, str] | None = None, sections: Collection[str] = ()
    ) -> None:
        super().__init__()
        self._unused_text = "\n".join(reference_pages())
        self._lines = runnable_commands(page, sections)
        self._folder = folder
        self.values = dict(values or {})

    def __enter__(self) -> Self:
        self.enter_context(chdir(self._folder))
        for name in ("examples", "peers"):
            if any(f" {name}/" in line for line in self._lines):
                Path(name).symlink_to(ROOT / name)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        own = {"PATH": path, "GLOO_SOCKET_IFNAME": "lo", "PET_LOCAL_ADDR": "127.0.0.1"}  # the last is for torchrun
        own |= {f"XDG_{kind}_HOME": str(self._folder / kind.lower()) for kind in ("STATE", "CONFIG")}
        for environment in (os.environ, ENVIRONMENT):
            self.enter_context(patch.dict(environment, own))
        self.push(self._check_all_ran)
        return self

    def run(self, beginning: str, *more: object) -> str:
        """Runs a line to its end, and returns its output."""
        return _run(self._reach(beginning, *more))

    def answer(self, beginning: str, answers: Mapping[str, str], *more: object) -> None:
        """Runs a line in a terminal, and answers the questions that contain these words."""
        argv = shlex.split(self._reach(beginning, *more))
        with closing(Terminal()) as terminal, ExitStack() as stack:
            process = RunningCommand(command=argv, terminal_fd=terminal.fd)
            stack.callback(lambda: print(terminal.text))
            stack.callback(process.kill)
            for question, answer in answers.items():
                wait_for(question, lambda question=question: question in terminal.text or not process.is_running)
                assert question in terminal.text
                terminal.type(f"{answer}\n")
            assert process.end() == 0

    def start(self, beginning: str, *more: object) -> RunningCommand:
        """Starts a script, as in a terminal of its own."""
        return self._start(shlex.split(self._reach(beginning, *more)))

    def restart(self, ended: RunningCommand) -> RunningCommand:
        return self._start(ended.process.args)

    def bootstrap(self) -> Peer:
        """Starts the server, and copies the invite from its screen."""
        argv = shlex.split(self._reach("tapestry bootstrap"))
        server = self._peer(bootstrap_folder(files.read(Path(argv[argv.index("--charter") + 1])).charter), argv)
        invite = re.compile(r'^(?:tapestry join |swarm\.join\(")(\w+)\W', re.MULTILINE)
        wait_for("the invite", lambda: bool(invite.search(server.stdout)) or not server.is_running)
        assert server.is_running, server.stderr
        self.values["INVITE"] = invite.findall(server.stdout)[0]
        return server

    def join(self) -> Peer:
        return self._peer(
            state_folder_for(decode(self.values["INVITE"]).run_id), shlex.split(self._reach("tapestry join"))
        )

    def start_peer(self, beginning: str, *more: object) -> Peer:
        """Starts a `tapestry` command whose line or `more` names its `--state`."""
        argv = shlex.split(self._reach(beginning, *more))
        return self._peer(Path(argv[argv.index("--state") + 1]).absolute(), argv)

    def _start(self, words: list[str]) -> RunningCommand:
        process = RunningCommand(command=words)
        self.callback(lambda: print(process.stdout[-2000:], process.stderr[-2000:]))
        self.callback(process.kill)
        self.callback(process.end, signal.SIGTERM)  # a killed torchrun would leave its ranks behind
        return process

    def _peer(self, state: Path, words: list[str]) -> Peer:
        peer = Peer(state, "--listen", LOOPBACK, command=words, subcommand=None)
        self.callback(lambda: print(peer.stdout[-3000:], peer.stderr[-2000:]))
        self.callback(peer.kill)
        return peer

    def _reach(self, beginning: str, *more: object) -> str:
        assert any(line.startswith(beginning) for line in self._lines), f"the page has no further `{beginning}`"
        while True:
            line = self._lines.pop(0)
            print("$", line)
            typed = " ".join(shlex.quote(self.values[word]) if word in self.values else word for word in line.split())
            if line.startswith(beginning):
                return f"{typed} {shlex.join(map(str, more))}"
            _run(typed)
            if pydoc := _PYDOC_LINE.fullmatch(typed):
                self._replace_with_fixed_text(Path(pydoc["file"]), len(pydoc["modules"].split()))

    def _replace_with_fixed_text(self, path: Path, modules: int) -> None:
        """Overwrite pydoc's output, which differs between Python's releases, with about as much text that does not."""
        assert path.stat().st_size > 0
        length = modules * _CHARACTERS_PER_MODULE
        assert len(self._unused_text) >= length
        path.write_text(self._unused_text[:length], "utf-8")
        self._unused_text = self._unused_text[length:]

    def _check_all_ran(self, error: object, *_: object) -> None:
        assert error or not self._lines, f"not run: {self._lines}"


def _run(line: str) -> str:
    """A `tapestry` command runs in this process, which has imported torch already."""
    program, *argv = shlex.split(line)
    if program == "cd":
        os.chdir(*argv)
        return ""
    if program == "tapestry":
        result = run_in_process(*argv)
    else:
        shell = "bash", "-e", "-c", line
        result = subprocess.run(shell, env=ENVIRONMENT, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    print(result.stdout, result.stderr)
    assert result.returncode == 0, line
    return result.stdout
