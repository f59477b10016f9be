"""What a node reports after each round: the bytes that it has sent, and jumps of the held-out loss."""

from collections.abc import Callable
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.held_out import Curve, curve_at
from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net.audited import DIRECTORY, is_service
from swarm.node.discovery.presence import Presence
from swarm.sovereignty.ledger import Ledger
from swarm.storage.head import Head
from swarm.storage.stored_chain import Archive

MOST_RECIPIENTS_TOLD = 64
"""Recipients listed in one event; in a larger swarm the ledger has the rest."""


@dataclass
class BytesOut:
    """One peer's byte counts."""

    ledger: Ledger
    region: str
    """This peer's region."""
    sink: Callable[[events.AnyEvent], None]
    _regions: dict[PeerId, str] = field(default_factory=dict[PeerId, str])
    """Regions of all peers met. Peers that have left stay in it: the bytes sent to them still count."""

    def report(self, round_number: int, presence: Presence, last: Decided | None) -> None:
        """Reports the bytes sent up to the end of a round, largest recipient first, with the regions of passports."""
        self._regions.update({peer: entry.region for peer, entry in presence.known.items()})
        self._regions.update({} if last is None else last.roster.regions)
        sent_to = [
            events.SentTo(peer=peer, region=self._regions.get(PeerId(peer), ""), bytes=count)
            for peer, count in self.ledger.sent_to.most_common()
            if peer != DIRECTORY and not is_service(peer)
        ]
        self.sink(
            events.BytesOut(
                round=round_number,
                by_kind={kind.value: count for kind, count in self.ledger.totals.items()},
                peers=presence.total if presence.is_sampled else len(presence.known),
                sent_to=tuple(sent_to[:MOST_RECIPIENTS_TOLD]),
                inside_bytes=sum(each.bytes for each in sent_to if each.region == self.region),
                across_bytes=sum(each.bytes for each in sent_to if each.region not in ("", self.region)),
            )
        )


class LossAlarm:
    """Reports a jump of the held-out loss on this peer's chain, and its end (`swarm.chain.held_out`)."""

    def __init__(self, run: Run, archive: Archive, sink: Callable[[events.AnyEvent], None]) -> None:
        self._run = run
        self._archive = archive
        self._sink = sink
        self._curve = Curve()
        self._digest = b""
        """Of the last record in the curve."""

    def look(self, head: Head) -> None:
        """Call it whenever the head has moved, also backwards."""
        charter = self._run.charter
        if not charter.data.corpora or head.record_digest == self._digest:
            return
        before, last = self._curve.jump, self._archive.committed(head.round)
        if last is not None and last.value.previous == self._digest:
            self._curve = self._curve.after(last.roster)
        else:
            self._curve = curve_at(self._roster, head.round)
        self._digest, jump = head.record_digest, self._curve.jump
        if jump is not None and (before is None or before.good_round != jump.good_round):
            self._sink(
                events.LossJumped(
                    round=jump.round, loss=jump.loss, good_round=jump.good_round, good_loss=jump.good_loss
                )
            )
        elif jump is None and before is not None:
            self._sink(events.LossRecovered(round=head.round))

    def _roster(self, round_number: int) -> Roster | None:
        decided = self._archive.committed(round_number)
        return None if decided is None else decided.roster
