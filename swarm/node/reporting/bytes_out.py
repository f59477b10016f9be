"""Reports each round how many bytes this node has sent to each peer since it started, by the ledger's totals."""

from collections.abc import Callable
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.records import Decided
from swarm.identity.peer_id import PeerId
from swarm.net.audited import DIRECTORY
from swarm.net.web import is_service
from swarm.node.discovery.presence import Presence
from swarm.sovereignty.ledger import Ledger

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
