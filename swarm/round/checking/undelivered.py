"""Finds the peers whose missing updates have emptied an attempt's results, in a run with `reduce.verified`.

A result must count more than half of the roster's weight, and is empty otherwise. So a peer that announces an update
and does not send it can empty results, above all if its region's sum cannot cross the border without it. The attempt
then fails, and the next ones do without the updates that were missing (`OpenRound.sitting_out`). An update that the
guards have left out is missing too. If the same peers fail again, later rounds also begin without them (`Backoff`).

The owner of an empty result states which updates did arrive. That may be a lie, so only what most empty results say
counts. A faulty owner could otherwise keep its place by vouching for itself, or by making the only mean of each round.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence, Set

from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

_MAX_ROUNDS_SAT_OUT = 8
"""This is short, because only another try shows that a peer is mended, or that the owners have lied about it."""


class Backoff:
    """Keeps peers whose updates are missing again and again from costing an attempt in every round.

    They sit out the rest of the round at first, and twice as many rounds after each failure that soon follows. All of
    them return in the same round, so that one attempt tries them all.

    A faulty leader can make any update go missing, by taking all chunks or by holding its roster back. So a peer's
    failures count only once they have happened under the leaders of more members than may be faulty.
    """

    def __init__(self) -> None:
        self._peers = frozenset[PeerId]()
        self._rounds = range(0)
        """The rounds that those peers sit out, beginning with the one in which they have failed."""
        self._leading_members = defaultdict[PeerId, set[str]](set)
        """For each peer, the members that have led its failed attempts since a record last counted its update."""

    def note_undelivered(self, round_number: int, missing: Set[PeerId], leading_member: str, faults: int) -> None:
        """Note the peers whose missing updates have made an attempt at this round fail, if there are any."""
        for peer in missing:
            self._leading_members[peer].add(leading_member)
        peers = frozenset(peer for peer in missing if len(self._leading_members[peer]) > faults)
        if not peers:
            return
        if round_number in self._rounds:
            self._peers |= peers
            return

        rounds_back = round_number - self._rounds.stop  # negative after a rollback
        is_repeat = 0 <= rounds_back < len(self._rounds) and not peers.isdisjoint(self._peers)
        count = min(2 * len(self._rounds), _MAX_ROUNDS_SAT_OUT) if is_repeat else 1
        self._peers = peers
        self._rounds = range(round_number, round_number + count)

    def note_counted(self, round_number: int, peers: Set[PeerId]) -> None:
        """Note the peers whose updates a round's record has counted. Those that were to sit it out return at once."""
        for peer in peers:
            self._leading_members.pop(peer, None)
        # Peers that have already returned are remembered, because broken updates are counted now and then.
        if round_number in self._rounds:
            self._peers -= peers

    def sitting_out(self, round_number: int) -> frozenset[PeerId]:
        """Return the peers whose updates a round does without."""
        return self._peers if round_number in self._rounds else frozenset()


def find_undelivered(roster: Roster, results: Sequence[wire.ChunkResult], awaited: int = 0) -> frozenset[PeerId]:
    """Return the contributors that most of the empty results lack, if most results are empty.

    Args:
        awaited: How many further results this peer has not received. They count in every contributor's favour.
    """
    empty_results = [result for result in results if not any(result.contributors)]
    if 2 * len(empty_results) <= len(results) + awaited:
        return frozenset()

    arrivals = Counter(index for result in empty_results for index in _arrived_for(roster, result))
    contributors = roster.contributors(roster.update_bitmap)
    missing = [index for index in contributors if 2 * arrivals[index] + awaited <= len(empty_results)]
    if len(missing) == len(contributors):
        return frozenset()  # nobody would be left
    return frozenset(roster.peers[index] for index in missing)


def _arrived_for(roster: Roster, result: wire.ChunkResult) -> tuple[int, ...]:
    """Return the contributors whose updates have arrived for an empty result, according to its owner."""
    assert result.made is not None
    try:
        return roster.contributors(wire.decode(result.made.payload, wire.MeanMade).arrived)
    except ProtocolError:
        return ()  # the bitmap is empty or malformed
