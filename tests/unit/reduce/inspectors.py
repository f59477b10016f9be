"""Builds an inspector for a small roster."""

from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.roster import Participant, Roster
from swarm.chain.run import Run
from swarm.net import wire
from swarm.reduce.inspector import Inspector
from swarm.reduce.plan import ReducePlan
from tests.simulation import make_charter, peer_identity, with_timed_rounds

KEYS = tuple(map(peer_identity, range(4)))
IDS = tuple(key.peer_id for key in KEYS)
RUN = Run(with_timed_rounds(make_charter(1, elements=2048)))
USUAL_LENGTHS = (0.01, 0.01, 0.01, 1e-7)
"""The last chunk is idle."""


def make_volunteer_roster(
    round_number: int = 9, tokens: int = 1024, statements: tuple[wire.Sealed, ...] = ()
) -> Roster:
    """Four volunteers. The last one cannot be dialled."""
    participants = tuple(Participant(peer, "open", "", True, peer != IDS[3], tokens) for peer in IDS)
    return Roster(
        round_number, wire.Ballot(1, IDS[0]), participants, (1,) * 4, bytes([round_number % 256]), (), statements
    )


ROSTER = make_volunteer_roster()
ALL_CONTRIBUTORS = ROSTER.bitmap(range(4))
EARLIER_LENGTHS = MeanLimits(RUN, ROSTER, Lengths()).after([ALL_CONTRIBUTORS] * 4, USUAL_LENGTHS)


def make_inspector(number: int, run: Run = RUN, roster: Roster = ROSTER, seen: list | None = None) -> Inspector:
    statements = [] if seen is None else seen
    limits = MeanLimits(run, roster, EARLIER_LENGTHS)
    return Inspector(
        run, roster, ReducePlan(roster, 4, 2), limits, KEYS[number], lambda sealed, _: statements.append(sealed)
    )
