"""A round of four volunteers and four chunks, and the `Inspector` with which each of them signs and checks means."""

from unittest.mock import Mock

from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.roster import Participant, Roster
from swarm.chain.run import Run
from swarm.net import wire
from swarm.reduce.inspector import Inspector
from swarm.reduce.plan import ReducePlan
from swarm.round.checking.suspects import Suspects
from swarm.round.schemes.factory import summing_scheme
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.simulation import peer_identity

KEYS = tuple(peer_identity(number) for number in range(4))
PEER_IDS = tuple(key.peer_id for key in KEYS)
CHUNKS = 4
RUN = Run(with_timed_rounds(legacy_charter(genesis=1, elements=2048)))
USUAL_LENGTHS = (0.01, 0.01, 0.01, 1e-7)
"""The root mean square of each chunk's mean in the previous round. Nobody trained the last chunk."""


def make_volunteer_roster(
    round_number: int = 9, tokens: int = 1024, statements: tuple[wire.Sealed, ...] = ()
) -> Roster:
    """Return a roster in which only the last peer is not dialable. `statements` are those of refused means."""
    participants = tuple(
        Participant(peer, member="open", region="", contributes=True, dialable=peer != PEER_IDS[-1], tokens=tokens)
        for peer in PEER_IDS
    )
    ballot = wire.Ballot(attempt=1, leader=PEER_IDS[0])
    digest = bytes([round_number % 256])
    return Roster(round_number, ballot, participants, weights=(1,) * 4, digest=digest, refused=statements)


ROSTER = make_volunteer_roster()
ALL_CONTRIBUTORS = ROSTER.bitmap(range(4))
EARLIER_LENGTHS = MeanLimits(RUN, ROSTER, Lengths()).after([ALL_CONTRIBUTORS] * CHUNKS, USUAL_LENGTHS)
"""The previous record's summary of `USUAL_LENGTHS`, from which this round's limits follow."""


def make_inspector(
    index: int, run: Run = RUN, roster: Roster = ROSTER, refused: list[wire.Sealed] | None = None
) -> Inspector:
    """Return a peer's inspector. It appends to `refused` the signed statement of each owner that it blames."""
    statements = [] if refused is None else refused
    plan = ReducePlan(roster, CHUNKS, levels=2)
    suspects = Mock(Suspects, refuse=lambda sealed, _fault: statements.append(sealed))
    inspector = summing_scheme(run).create_inspector(roster, plan, EARLIER_LENGTHS, KEYS[index], suspects)
    assert inspector is not None
    return inspector
