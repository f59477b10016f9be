"""Keeps the newest verdict of spot checks on each peer, and chooses which of them a coordinator publishes.

A *verdict* sets a peer's *standing*: unchecked, checked or failed. Its serial number rises with each change, so that
the newest one wins. Each *coordinator* of the checks (`coordinator.py`) puts verdicts in its request to join a round.
They thereby enter the round's roster and its commit record, from which the other coordinators learn them.
"""

from collections.abc import Iterable, Sequence

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.verdicts import Standing, Verdict, newest_verdicts, pack_verdicts, verdict_key
from swarm.identity.peer_id import PeerId

_FULL_REPORTERS = 2
"""The number of coordinators that repeat all verdicts in every join request. Others report only what differs."""


class VerdictRegistry:
    """The verdicts that one coordinator has issued or has read in commit records."""

    def __init__(self) -> None:
        self._verdicts: dict[bytes, Verdict] = {}
        """The newest verdict for each peer's `verdict_key`, with the least recently mentioned first."""

    def standing(self, peer: PeerId) -> Standing:
        """Return a peer's standing, which is unchecked if there is no verdict on it."""
        return self._verdicts.get(verdict_key(peer), Verdict()).standing

    def issue(self, peer: PeerId, standing: Standing) -> None:
        """Replace the verdict on a peer by a newer one."""
        key = verdict_key(peer)
        previous = self._verdicts.pop(key, Verdict())
        self._verdicts[key] = Verdict(previous.serial + 1, standing)

    def adopt_from(self, roster: Roster) -> None:
        """Adopt the verdicts in a committed roster, except where newer ones are known."""
        recorded = newest_verdicts(participant.verdicts for participant in roster.participants)
        for key, verdict in recorded.items():
            known = self._verdicts.pop(key, verdict)
            self._verdicts[key] = max(verdict, known)

    def trim(self, max_verdicts: int) -> None:
        """Forget the least recently mentioned verdicts beyond a limit."""
        while len(self._verdicts) > max_verdicts:
            oldest = next(iter(self._verdicts))
            del self._verdicts[oldest]

    def pack_report(self, me: PeerId, participants: Sequence[Participant], announced: Iterable[PeerId]) -> bytes:
        """Return the verdicts on the peers that are present, packed for this coordinator's join request.

        Args:
            me: This coordinator.
            participants: The entries of the latest committed roster.
            announced: The peers in the DHT.
        """
        # To keep rosters small, leave out whatever enough coordinators with lower ids already report.
        lower_reports = [other.verdicts for other in participants if other.verdicts is not None and other.peer < me]
        already_reported = newest_verdicts(lower_reports) if len(lower_reports) >= _FULL_REPORTERS else {}

        present = {participant.peer for participant in participants}.union(announced)
        to_report: dict[bytes, Verdict] = {}
        for peer in sorted(present):
            key = verdict_key(peer)
            verdict = self._verdicts.get(key)
            if verdict is not None and verdict != already_reported.get(key):
                to_report[key] = verdict
        return pack_verdicts(to_report)
