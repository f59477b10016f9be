"""A peer of the pilot: its `tapestry peer` process, and what its events say."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import msgspec

from peers.demo.commands import Command
from peers.demo.ground import PilotMember
from peers.demo.result import PeerPrivacy, RoundRecord, Spending
from swarm import events
from swarm.events.tail import LOG_NAME, Tail
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.uses import Privacy

E = TypeVar("E")


@dataclass(eq=False)
class Peer:
    """A peer and its events so far."""

    id: str
    member: PilotMember
    key: Path
    state: Path
    command: Command
    seen: list[events.Stamped] = field(default_factory=list[events.Stamped])
    is_killed: bool = False

    def __post_init__(self) -> None:
        self.region = self.member.region.name
        self.ledger = self.state / LEDGER_NAME
        self.round = 0
        """The last round whose record this peer has seen."""
        self.digest = ""
        """Hex digest of the state that the peer holds."""
        self._log = Tail(self.state / LOG_NAME)

    def new_events(self) -> list[events.AnyEvent]:
        """Reads the events since the last call."""
        lines = self._log.lines()
        while self._log.has_more:
            lines += self._log.lines()
        new = [events.decode_line(line) for line in lines]
        self.seen += new
        for stamped in new:
            match event := stamped.event:
                case events.StateReady(digest=digest) | events.RoundCommitted(state_digest=digest):
                    self.round, self.digest = event.round, digest
                case events.RoundEmpty():
                    self.round = event.round
                case _:
                    pass
        return [stamped.event for stamped in new]

    def of(self, kind: type[E]) -> list[E]:
        return [stamped.event for stamped in self.seen if isinstance(stamped.event, kind)]

    def last(self, kind: type[E]) -> E | None:
        return next((stamped.event for stamped in reversed(self.seen) if isinstance(stamped.event, kind)), None)


def rounds_seen(peers: Iterable[Peer]) -> tuple[RoundRecord, ...]:
    """All rounds with updates. The times of a round are those of the first peer in `peers` that saw its commit."""
    records: dict[int, RoundRecord] = {}
    for peer in peers:
        forming = {(event.round, event.attempt): event.form_s for event in peer.of(events.RosterReady)}
        reducing = {(event.round, event.attempt): event.reduce_s for event in peer.of(events.Reduced)}
        for event in peer.of(events.RoundCommitted):
            attempt = event.round, event.attempt
            times = {"form_s": forming.get(attempt, 0.0), "reduce_s": reducing.get(attempt, 0.0)}
            records.setdefault(event.round, msgspec.convert(msgspec.structs.asdict(event) | times, RoundRecord))
    return tuple(records[number] for number in sorted(records))


def peer_privacy(member: str, happened: Iterable[events.AnyEvent]) -> PeerPrivacy:
    """One peer's protections and their cost, from its events."""
    demanded: tuple[str, ...] = ()
    spent, ended = None, None
    for event in happened:
        match event:
            case events.PolicyInForce():
                demanded = event.privacy
            case events.PrivacySpent():
                spent = msgspec.convert(event, Spending, from_attributes=True)
            case events.PrivacyBudgetSpent():
                ended = event.round
            case _:
                pass
    protections = demanded or (Privacy.LICENCE.value,)
    return PeerPrivacy(member=member, protections=protections, spent=spent, ended_in_round=ended)
