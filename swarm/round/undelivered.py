"""Finds the peers whose missing updates have emptied an attempt's results, in a run with `reduce.verified`.

A result must count more than half of the roster's weight, and is empty otherwise. So a peer that announces an update
and does not send it can empty results, above all if its region's sum cannot cross the border without it. The attempt
then fails, and the next ones do without the updates that were missing (`OpenRound.sitting_out`).

The owner of an empty result states which updates did arrive. That may be a lie, so only what most empty results say
counts. A faulty owner could otherwise keep its place by vouching for itself, or by making the only mean of each round.
"""

from collections import Counter
from collections.abc import Sequence

from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire


def find_undelivered(roster: Roster, results: Sequence[wire.ChunkResult]) -> frozenset[PeerId]:
    """Return the contributors that most of the empty results lack, if most results are empty."""
    empty_results = [result for result in results if not any(result.contributors)]
    if 2 * len(empty_results) <= len(results):
        return frozenset()

    arrivals = Counter(index for result in empty_results for index in _arrived_for(roster, result))
    contributors = roster.contributors(roster.update_bitmap)
    missing = [index for index in contributors if 2 * arrivals[index] <= len(empty_results)]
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
