"""The node's side of outside metrics services, such as Weights & Biases.

It starts the metrics process (`process.py`), feeds it each round's metrics (*figures*), and records each of its web
requests in the ledger before that may be sent.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping

import msgspec

from swarm import events
from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.errors import ModelError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import cancel_all
from swarm.net.web import parse_address
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig, Service
from swarm.node.sinks.keys import take_keys
from swarm.node.sinks.messages import MAX_LINE_BYTES, Answer, Ask, End, FromNode, FromSinks, Say, Settings, Tell
from swarm.node.sinks.reporter import END_LIMIT_S, Author
from swarm.node.training.control import ControlSocket
from swarm.platform.processes import start_child
from swarm.platform.program import Program
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Denied, Kind, Permit
from swarm.telemetry.figures import Figures, FiguresCollector
from swarm.text.escaping import printable

_CLOSE_LIMIT_S = END_LIMIT_S + 0.5
_FROM_SINKS = msgspec.json.Decoder(FromSinks)


class MetricsProcess:
    """The node's handle on a running metrics process.

    The process may send the node only a limited number of bytes, as a trainer may (`ControlSocket`). Each round's
    figures renew that allowance. If it sends more, or anything that is not a valid message, it is killed.
    """

    def __init__(
        self, settings: Settings, keys: Mapping[str, str], record: Callable[[Ask], bool], notify: Callable[[str], None]
    ) -> None:
        """Start the process from within a running event loop, or raise `OSError`.

        Args:
            keys: Environment variables that only this process gets.
            record: Records a request in the ledger, and returns whether it may be sent.
            notify: Shows the user a note.
        """
        self._record = record
        self._note = notify
        ours, theirs = socket.socketpair()
        encoded_settings = msgspec.json.encode(settings).decode()
        program = Program(
            [sys.executable, "-P", "-m", "swarm.node.sinks.process", encoded_settings, str(theirs.fileno())],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**os.environ, **keys},
            sockets=[theirs.fileno()],
        )
        with theirs:
            try:
                self._process = start_child(program)
            except OSError:
                ours.close()
                raise
        self._control = ControlSocket(ours, MAX_LINE_BYTES)
        self._is_ending = False
        self._listening = asyncio.create_task(self._listen())

    @property
    def pid(self) -> int:
        return self._process.pid

    def send_figures(self, figures: Figures) -> None:
        """Have a round's figures sent to every service."""
        self._control.grant()
        self._send(Tell(figures))

    async def close(self) -> None:
        """Give the process a short time to send the queued figures, and then end it."""
        self._is_ending = True
        self._send(End())
        await asyncio.wait((self._listening,), timeout=_CLOSE_LIMIT_S)
        await cancel_all(self._listening)

    async def _listen(self) -> None:
        """Answer the process's messages until it ends, and tell the user if it ends unexpectedly."""
        try:
            while line := await self._control.readline():
                message: FromSinks = _FROM_SINKS.decode(line)
                match message:
                    case Ask():
                        self._send(Answer(self._record(message)))
                    case Say(text):
                        self._note(printable(text))
        except ModelError, msgspec.DecodeError:
            pass  # The process has broken the protocol, and is killed below.
        finally:
            self._control.close()
            self._process.kill()
            self._process.wait()
        if not self._is_ending:
            self._note("no more figures for metrics services: their process has ended")

    def _send(self, message: FromNode) -> None:
        self._control.write(msgspec.json.encode(message) + b"\n")


class Services:
    """All metrics services of one peer. Pass every event of the node to `see`."""

    def __init__(self, config: NodeConfig, ledger: Ledger, notify: Callable[[str], None]) -> None:
        """Remove the services' keys from the node's environment, so that its other children do not inherit them."""
        self._config = config
        self._ledger = ledger
        self._note = notify
        self._keys = take_keys(os.environ)
        self._gate: Gate | None = None
        self._permits: list[Permit] = []
        self._collector = FiguresCollector()
        self.process: MetricsProcess | None = None
        """The metrics process, which runs only if a service is permitted."""

    def open(self, gate: Gate, run: Run, peer: PeerId, region: str) -> None:
        """Ask the gate about each service, and start the metrics process if any is permitted."""
        self._gate = gate
        permitted: list[Service] = []
        for service in self._config.services:
            permit = gate.check_figures(address=parse_address(service.address).origin)
            if isinstance(permit, Denied):
                self._note(permit.reason)
            else:
                self._permits.append(permit)
                permitted.append(service)

        if permitted:
            settings = Settings(
                parent_pid=os.getpid(),
                author=Author(run.id, run.charter.run.name, peer, region),
                services=tuple(permitted),
                readable=sandbox.readable_to_sinks(self._config),
            )
            try:
                self.process = MetricsProcess(settings, self._keys, self._record, self._note)
            except OSError as error:
                self._note(f"no figures for metrics services: their process cannot be started ({error.strerror})")
        self._keys.clear()

    def see(self, event: events.AnyEvent) -> None:
        """Add an event to the current round's figures, and send them once they are complete."""
        if self._gate is None or self.process is None:
            return
        if isinstance(event, events.HeldOutLoss) and not self._gate.may_publish_held_out_loss:
            return
        figures = self._collector.see(unix_s(), event, with_loss=self._gate.may_export_loss)
        if figures is not None:
            self.process.send_figures(figures)

    async def close(self) -> None:
        """Give the queued figures a short time to be sent, and end the metrics process."""
        if self.process is not None:
            await self.process.close()

    def _record(self, ask: Ask) -> bool:
        """Record a request in the ledger. Return False if no permit covers it, or if the ledger cannot be written."""
        for permit in self._permits:
            if not permit.covers(Kind.FIGURES, ask.address):
                continue
            try:
                self._ledger.record_digest(ask.address, Kind.FIGURES, ask.size, ask.digest, permit.id)
            except StateError:
                return False
            return True
        return False
