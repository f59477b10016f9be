"""Runs `tapestry join` up to the point where a peer's processes would start, and records their settings.

Two stand-ins replace the processes. One is for the *preflight* process, which looks at an invite's run before the user
agrees to take part, and the other for the supervisor of the node and the trainer. Both fetch the charter by copying a
file. Everything between the command line and those two is the real code.
"""

import io
import shlex
import shutil
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
from typer.main import get_command

from peers.cli.app import app
from peers.running import by_invite, supervisor
from peers.running.trainer_launch import TrainerLaunch
from swarm import events
from swarm.charter import passport as passports
from swarm.charter.manifest import Charter
from swarm.clock import unix_s
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.preflight_process import Findings
from tests.unit.charter import samples
from tests.unit.peers.machine.charters import write_signed_charter

PEER = samples.PEERS[0]
KEY_FILE = Path("keys/peer")
PASSPORT_FILE = Path("passport")
_DAY_S = 86_400
_build_command = cache(get_command)


class Outcome(NamedTuple):
    exit_code: int | str | None
    stdout: str
    stderr: str


class StartedPeer(NamedTuple):
    """The settings with which the node and the trainer would have started, and their supervisor."""

    node: NodeConfig
    trainer: TrainerLaunch
    supervisor: supervisor.Peer


class _Keyboard(io.StringIO):
    """A standard input that is a terminal."""

    def isatty(self) -> bool:
        return True


def write_credentials(folder: Path, charter: Charter) -> None:
    """Write `PEER`'s key, and a passport in which the member Ada places it in France."""
    (folder / KEY_FILE).parent.mkdir(exist_ok=True)
    PEER.save(folder / KEY_FILE)
    now_s = unix_s()
    passport = passports.issue(samples.ADA, charter, PEER.peer_id, "FR", now_s + _DAY_S, now_s)
    (folder / PASSPORT_FILE).write_bytes(passports.encode(passport))


class MembersMachine:
    """A member's machine in the working directory, with a key and a passport for the run of `charter`.

    Args:
        command: The beginning of every command line, such as "join --data data". The credentials are added to it.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, charter: Charter, command: str) -> None:
        self.command = command
        self.findings = Findings(peer_id=PEER.peer_id)
        """What the preflight process reports about the run."""
        self.started: list[StartedPeer] = []
        self._charter_file = write_signed_charter(Path.cwd(), charter)
        write_credentials(Path.cwd(), charter)
        monkeypatch.setattr(by_invite, "PreflightProcess", self._start_preflight)
        monkeypatch.setattr(supervisor, "Peer", self._make_supervisor_class())

    def run(self, options: str, *, terminal_input: str | None = None) -> Outcome:
        """Run the command with more options. With `terminal_input`, it runs on a terminal where that is typed."""
        argv = shlex.split(f"{self.command} --identity {KEY_FILE} --passport {PASSPORT_FILE} {options}")
        stdout = io.StringIO()
        stderr = io.StringIO()
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(stdout), redirect_stderr(stderr):
            has_terminal = terminal_input is not None
            patch.setattr(sys, "stdin", _Keyboard(terminal_input) if has_terminal else io.StringIO())
            # These tell rich whether stdout is a terminal, and keep escape sequences out of it.
            patch.setenv("TTY_COMPATIBLE", "1" if has_terminal else "0")
            patch.setenv("TERM", "dumb")
            with pytest.raises(SystemExit) as end:
                _build_command(app).main(argv, prog_name="tapestry")
        return Outcome(end.value.code, stdout.getvalue(), stderr.getvalue())

    def start(self, options: str) -> StartedPeer:
        """Run the command without a terminal, check that it succeeds, and return the peer that it has started."""
        count_before = len(self.started)
        outcome = self.run(options)
        assert outcome.exit_code == 0, outcome
        assert len(self.started) == count_before + 1
        return self.started[-1]

    def _start_preflight(self, node: NodeConfig, *_: object) -> AbstractContextManager[Any]:
        assert node.identity == str(KEY_FILE.absolute())
        shutil.copy(self._charter_file, node.state)
        return nullcontext(SimpleNamespace(found=lambda: self.findings))

    def _make_supervisor_class(self) -> type[supervisor.Peer]:
        charter_file = self._charter_file
        started = self.started

        class SupervisorWithoutProcesses(supervisor.Peer):
            """Announces the charter as a node would, and ends."""

            def __init__(
                self, node: NodeConfig, trainer: TrainerLaunch, on_event: Callable[[events.Stamped], None], *more: Any
            ) -> None:
                super().__init__(node, trainer, on_event, *more)
                self.trainer = trainer
                self.announce = on_event

            def run(self) -> None:
                path = shutil.copy(charter_file, self.settings.state)
                ready = events.CharterReady(path=path, run_id="", parameters=1, trust="pinned")
                self.announce(events.Stamped(at=0, event=ready))
                started.append(StartedPeer(self.settings, self.trainer, self))

        return SupervisorWithoutProcesses
