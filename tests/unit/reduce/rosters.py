"""Builds rosters from link rates."""

from collections.abc import Sequence

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net import wire

BALLOT = wire.Ballot(1, PeerId("p0"))
MBIT = 1_000_000


def roster_in_regions(
    regions: Sequence[str],
    *,
    undialable: frozenset[int] = frozenset(),
    rates_bps: Sequence[int] = (),
    number: int = 1,
) -> Roster:
    rates = rates_bps or (0,) * len(regions)
    participants = tuple(
        Participant(PeerId(f"p{n:04}"), f"m{n}", region, True, n not in undialable, 0, rates[n], rates[n])
        for n, region in enumerate(regions)
    )
    return Roster(number, BALLOT, participants, (1,) * len(participants))
