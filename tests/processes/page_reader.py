"""Follows a page of the manual as its reader would, by running every command in the page's order."""

import os
import re
import runpy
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
from tests.processes.forking import forked_interpreter, write_forked_interpreter

_PYDOC_LINE = re.compile(r"python3? -m pydoc (?P<modules>[\w ]+) > (?P<file>\S+)")
_CHARACTERS_PER_MODULE = 40_000


class PageReader(ExitStack):
    """Runs the commands of `page` in `folder`, which stands for a clone of the repository.

    Each method takes the beginning of a command. It first runs all commands that the page has before that one, and then
    runs or starts the command itself, with `options` appended. Tests add options only for smaller sizes, loopback
    addresses and `--json`. On exit the reader ends its processes, and fails if a command of the page was not run.

    Args:
        values: Replacements for words of the page, such as INVITE or the name of a model.
        sections: The headings of the sections to follow. By default it follows the whole page.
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

        variables = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "GLOO_SOCKET_IFNAME": "lo",
            "PET_LOCAL_ADDR": "127.0.0.1",  # for torchrun
            "XDG_STATE_HOME": str(self._folder / "state"),
            "XDG_CONFIG_HOME": str(self._folder / "config"),
        }
        for environment in (os.environ, ENVIRONMENT):
            self.enter_context(patch.dict(environment, variables))
        self.push(self._check_all_ran)
        return self

    def run(self, beginning: str, *options: object) -> str:
        """Run a command to its end, check that it succeeds, and return its output."""
        return _run(self.advance_to(beginning, *options))

    def answer(self, beginning: str, answers: Mapping[str, str], *options: object) -> None:
        """Run a `tapestry` command in a terminal and answer it. Each key of `answers` is a part of a question."""
        _, *arguments = shlex.split(self.advance_to(beginning, *options))
        argv = [*forked_interpreter(), "-m", "peers", *arguments]
        with closing(Terminal()) as terminal, ExitStack() as stack:
            process = RunningCommand(command=argv, terminal_fd=terminal.fd)
            stack.callback(lambda: print(terminal.text))
            stack.callback(process.kill)
            for question, answer in answers.items():
                wait_for(question, lambda question=question: question in terminal.text or not process.is_running)
                assert question in terminal.text
                terminal.type(f"{answer}\n")
            assert process.end() == 0

    def start(self, beginning: str, *options: object) -> RunningCommand:
        """Start a script in the background."""
        argv = shlex.split(self.advance_to(beginning, *options))
        if argv[0] == "python":
            argv[:1] = forked_interpreter()
        elif argv[0] == "torchrun":
            argv[:0] = ["env", f"PYTHON_EXEC={write_forked_interpreter(self._folder)}"]
        return self._start_script(argv)

    def restart(self, ended: RunningCommand) -> RunningCommand:
        """Start a script again with the same arguments."""
        return self._start_script(ended.process.args)

    def bootstrap(self) -> Peer:
        """Start the page's `tapestry bootstrap`, and use the invite that it prints for INVITE from now on."""
        argv = shlex.split(self.advance_to("tapestry bootstrap"))
        charter = files.read(_path_after("--charter", argv)).charter
        server = self._start_peer(bootstrap_folder(charter), argv)

        invite = re.compile(r'^(?:tapestry join |swarm\.join\(")(\w+)\W', re.MULTILINE)
        wait_for("the invite", lambda: bool(invite.search(server.stdout)) or not server.is_running)
        assert server.is_running, server.stderr
        self.values["INVITE"] = invite.findall(server.stdout)[0]
        return server

    def join(self) -> Peer:
        """Start the page's `tapestry join INVITE`, which uses the run's default state folder."""
        state = state_folder_for(decode(self.values["INVITE"]).run_id)
        return self._start_peer(state, shlex.split(self.advance_to("tapestry join")))

    def start_peer(self, beginning: str, *options: object) -> Peer:
        """Start a `tapestry` command that has a `--state`, either on the page or in `options`."""
        argv = shlex.split(self.advance_to(beginning, *options))
        return self._start_peer(_path_after("--state", argv).absolute(), argv)

    def _start_script(self, argv: list[str]) -> RunningCommand:
        process = RunningCommand(command=argv)
        self.callback(lambda: print(process.stdout[-2000:], process.stderr[-2000:]))
        self.callback(process.kill)
        self.callback(process.end, signal.SIGTERM)  # a killed torchrun would leave its ranks behind
        return process

    def _start_peer(self, state: Path, argv: list[str]) -> Peer:
        peer = Peer(state, "--listen", LOOPBACK, command=argv, subcommand=None)
        self.callback(lambda: print(peer.stdout[-3000:], peer.stderr[-2000:]))
        self.callback(peer.kill)
        return peer

    def advance_to(self, beginning: str, *options: object) -> str:
        """Run the page's commands up to the next one with this beginning, and return that one with `options`."""
        assert any(line.startswith(beginning) for line in self._lines), f"the page has no further `{beginning}`"
        while True:
            line = self._lines.pop(0)
            print("$", line)
            command = " ".join(shlex.quote(self.values[word]) if word in self.values else word for word in line.split())
            if line.startswith(beginning):
                return f"{command} {shlex.join(map(str, options))}"

            _run(command)
            pydoc = _PYDOC_LINE.fullmatch(command)
            if pydoc:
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


def _path_after(option: str, argv: list[str]) -> Path:
    return Path(argv[argv.index(option) + 1])


def _run(line: str) -> str:
    """Run a command, check that it succeeds, and return its output."""
    program, *argv = shlex.split(line)
    if program == "cd":
        os.chdir(*argv)
        return ""
    if "--save-model" in argv:  # the test imports this example's libraries anyway
        with patch("sys.argv", argv):
            runpy.run_path(argv[0], run_name="__main__")
        return ""
    if program == "tapestry":
        result = run_in_process(*argv)  # this process has imported torch already
    else:
        shell = ("bash", "-e", "-c", line)
        result = subprocess.run(shell, env=ENVIRONMENT, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    print(result.stdout, result.stderr)
    assert result.returncode == 0, line
    return result.stdout
