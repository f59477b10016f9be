"""Does the founder's part while the peer of `tapestry start` trains: it ends the run, and trusts newcomers on request.

Both are ordinary `tapestry run` commands. A thread runs them as child processes, since the peer has the main thread.
"""

import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Self

from peers.hosting.server import ServerProcess
from peers.running.screen import Screen
from swarm import events
from swarm.node.resting import COST_OF_WAITING
from swarm.platform.keyboard import key_presses
from swarm.platform.processes import start_detached
from swarm.platform.program import Program
from swarm.telemetry.warnings import RUN_RESTS
from swarm.text.display_names import SHORT_ID_LENGTH

_TRUST_KEY = "+"
"""It is no letter, so that a command typed into the wrong terminal trusts nobody."""
_MAX_GREETED_PEERS = 32
"""A run with more peers is no longer one among friends, and their lines would only flood the screen."""
_POLL_S = 0.2
_RETRY_S = 30.0


class Founder:
    """Acts with the founder's key while the host's own peer runs. Enter it before that peer starts."""

    def __init__(self, invite: str, key_file: Path, server: ServerProcess) -> None:
        self._invite = invite
        self._key_file = key_file
        self._server = server
        self._screen: Screen | None = None

        self._known_peers: set[str] = set()
        self._newcomer: str | None = None
        """The peer that the key would trust."""
        self._has_keyboard = False
        self._command: subprocess.Popen[bytes] | None = None
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._act)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed.set()
        if self._command is not None:
            self._command.terminate()
        self._thread.join()

    def watch(self, screen: Screen) -> Callable[[events.Stamped], None]:
        """Return the listener for the peer's events, which passes them on to its screen."""
        self._screen = screen
        screen.is_host = True

        def see(stamped: events.Stamped) -> None:
            if not self._server.is_running:
                raise self._server.failure()
            event = stamped.event
            is_advice_on_resting = isinstance(event, events.Note) and event.text.startswith(
                (RUN_RESTS, COST_OF_WAITING)
            )
            if not is_advice_on_resting:
                screen.see(stamped)
            self._see(event, screen)

        return see

    def _see(self, event: events.AnyEvent, screen: Screen) -> None:
        match event:
            case events.NodeStarted():
                self._known_peers.add(event.peer)
            case events.VotersChanged():
                self._known_peers.update(event.voters)
            case events.RoundCommitted():
                for peer in event.trained:
                    if peer not in self._known_peers and len(self._known_peers) < _MAX_GREETED_PEERS:
                        self._greet_newcomer(peer, screen)
            case _:
                pass

    def _greet_newcomer(self, peer: str, screen: Screen) -> None:
        self._known_peers.add(peer)
        short_id = peer[-SHORT_ID_LENGTH:]
        # The key keeps its meaning until it is pressed, or a stranger could arrive just before that.
        if self._has_keyboard and self._newcomer is None:
            self._newcomer = peer
            action = f"press {_TRUST_KEY}"
        else:
            action = f"type `tapestry run trust {short_id}`"
        screen.print(f"Peer {short_id} trains too. If that is your friend's id, {action} to let it vote.")

    def _act(self) -> None:
        """Handle key presses and the end of the plan, until the peer has ended."""
        with key_presses() as read_key:
            self._has_keyboard = read_key is not None
            # After a Ctrl+C within `__enter__`, nobody calls `__exit__`, and Python waits for this thread at exit.
            while not self._is_closed.wait(_POLL_S) and threading.main_thread().is_alive():
                # The server knows this even while the host's own peer is paused.
                if self._server.is_run_resting():
                    self._finish_run()
                key = "" if read_key is None else read_key()
                if key == _TRUST_KEY:
                    self._trust_newcomer()

    def _finish_run(self) -> None:
        failure = self._run_command("finish")
        if failure and self._server.is_run_resting():
            self._show(f"The plan is spent, but the run could not be ended yet: {failure}", "yellow")
        self._is_closed.wait(_RETRY_S)

    def _trust_newcomer(self) -> None:
        peer = self._newcomer
        if peer is None:
            return
        short_id = peer[-SHORT_ID_LENGTH:]
        failure = self._run_command("trust", peer, "--yes")
        if failure:
            self._show(f"Peer {short_id} is not trusted: {failure}", "yellow")
        else:
            self._newcomer = None
            self._show(f"Peer {short_id} is trusted. `tapestry run ban {short_id}` takes that back for good.")

    def _run_command(self, name: str, *arguments: str) -> str:
        """Run a `tapestry run` command with the founder's key, and return the cause of its failure, or ""."""
        argv = [sys.executable, "-P", "-m", "peers", "run", name, self._invite, *arguments]
        program = Program([*argv, f"--identity={self._key_file}"], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        self._command = start_detached(program)
        _, errors = self._command.communicate()
        if not self._command.returncode:
            return ""
        lines = errors.decode(errors="replace").splitlines() or ["the command was killed"]
        return lines[-1].removeprefix("tapestry: ")

    def _show(self, text: str, style: str = "") -> None:
        if self._screen is not None and not self._is_closed.is_set():
            self._screen.print(text, style)
