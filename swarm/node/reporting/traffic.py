"""Reports after each round how many bytes this peer has sent, to whom, and whether they have left its region.

The figures come from the ledger, which has an entry for every message that was sent.
"""

from dataclasses import dataclass, field

from swarm import events
from swarm.chain.records import Decided
from swarm.identity.peer_id import PeerId
from swarm.net.audited import DIRECTORY, is_service
from swarm.node.discovery.presence import Presence
from swarm.sovereignty.ledger import Ledger

MAX_REPORTED_RECIPIENTS = 64
"""The number of recipients that one event lists. In a larger swarm, only the ledger has the rest."""


@dataclass
class TrafficReporter:
    """Reports the ledger's byte counts as a `BytesOut` event after each round."""

    ledger: Ledger
    region: str
    """This peer's region."""
    sink: events.Sink
    _regions: dict[PeerId, str] = field(default_factory=dict[PeerId, str])
    """The region of every peer seen so far. Peers that have left remain, because the bytes sent to them still count."""

    def report(self, round_number: int, presence: Presence, last: Decided | None) -> None:
        """Report the bytes sent up to the end of a round: by kind, by recipient, and within or outside the region."""
        self._regions.update({peer: entry.region for peer, entry in presence.known.items()})
        if last is not None:
            self._regions.update(last.roster.regions)

        recipients = [
            events.SentTo(peer=peer, region=self._regions.get(PeerId(peer), ""), bytes=count)
            for peer, count in self.ledger.sent_to.most_common()
            if peer != DIRECTORY and not is_service(peer)
        ]
        # A recipient whose region is unknown counts on neither side.
        inside_bytes = sum(recipient.bytes for recipient in recipients if recipient.region == self.region)
        across_bytes = sum(recipient.bytes for recipient in recipients if recipient.region not in ("", self.region))
        self.sink(
            events.BytesOut(
                round=round_number,
                by_kind={kind.value: count for kind, count in self.ledger.totals.items()},
                peers=presence.total if presence.is_sampled else len(presence.known),
                sent_to=tuple(recipients[:MAX_REPORTED_RECIPIENTS]),
                inside_bytes=inside_bytes,
                across_bytes=across_bytes,
            )
        )
