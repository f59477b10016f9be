"""The node's part in a peer's metrics services: permits, figures, and a ledger line before each request."""

import os
from collections.abc import Callable, Sequence

from swarm import events
from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.net.web import parse_address
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig, Service
from swarm.node.sinks.base import Author
from swarm.node.sinks.keys import take_keys
from swarm.node.sinks.launch import MetricsProcess
from swarm.node.sinks.messages import Ask, Settings
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Denied, Kind, Permit
from swarm.telemetry.figures import Tally


class Services:
    """All metrics services of one peer. Give `see` every event."""

    def __init__(self, config: NodeConfig, ledger: Ledger, say: Callable[[str], None]) -> None:
        """Takes the services' keys out of this process's environment, which all its children get."""
        self._config = config
        self._ledger = ledger
        self._say = say
        self._keys = take_keys(os.environ)
        self._gate: Gate | None = None
        self._permits: list[Permit] = []
        self._tally = Tally()
        self.process: MetricsProcess | None = None
        """None while no service is permitted."""

    def open(self, gate: Gate, run: Run, peer: PeerId, region: str) -> None:
        """Asks the gate for each service, and starts the metrics process if one is permitted."""
        self._gate = gate
        permitted: list[Service] = []
        for each in self._config.services:
            permit = gate.check_figures(address=parse_address(each.address).origin)
            if isinstance(permit, Denied):
                self._say(permit.reason)
            else:
                self._permits.append(permit)
                permitted.append(each)
        if permitted:
            self._start(Author(run.id, run.charter.run.name, peer, region), permitted)
        self._keys.clear()

    def _start(self, author: Author, permitted: Sequence[Service]) -> None:
        settings = Settings(
            parent_pid=os.getpid(),
            author=author,
            services=tuple(permitted),
            readable=sandbox.readable_to_sinks(self._config),
        )
        try:
            self.process = MetricsProcess(settings, self._keys, self._record, self._say)
        except OSError as error:
            self._say(f"no figures for metrics services: their process cannot be started ({error.strerror})")

    def see(self, event: events.AnyEvent) -> None:
        if self._gate is None or self.process is None:
            return
        figures = self._tally.see(unix_s(), event, with_loss=self._gate.may_tell_loss_outside)
        if figures is not None:
            self.process.tell(figures)

    async def close(self) -> None:
        """Has waiting figures sent, for a short while."""
        if self.process is not None:
            await self.process.close()

    def _record(self, ask: Ask) -> bool:
        """Puts a request on record. Returns False if no permit covers it, or the ledger cannot be written."""
        permit = next((each for each in self._permits if each.covers(Kind.FIGURES, ask.address)), None)
        if permit is None:
            return False
        try:
            self._ledger.record_digest(ask.address, Kind.FIGURES, ask.size, ask.digest, permit.id)
        except StateError:
            return False
        return True
