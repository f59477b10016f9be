"""Builds unsigned rosters from the peers' regions and link rates."""

from collections.abc import Sequence

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net import wire

BALLOT = wire.Ballot(attempt=1, leader=PeerId("p0"))
MBIT = 1_000_000


def roster_in_regions(
    regions: Sequence[str],
    *,
    undialable: frozenset[int] = frozenset(),
    rates_bps: Sequence[int] = (),
    number: int = 1,
) -> Roster:
    """Return a roster for round `number`, with one peer for each entry of `regions`. Rates default to 0, unknown."""
    rates_bps = rates_bps or (0,) * len(regions)
    participants = tuple(
        Participant(
            PeerId(f"p{index:04}"),
            member=f"m{index}",
            region=region,
            contributes=True,
            dialable=index not in undialable,
            tokens=0,
            up_bps=rates_bps[index],
            down_bps=rates_bps[index],
        )
        for index, region in enumerate(regions)
    )
    return Roster(number, BALLOT, participants, weights=(1,) * len(participants))
