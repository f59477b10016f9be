"""Measures which share of the chunks the voters of a large public run check, for `make lab NAME=forgeries`.

The roster is that of `tapestry bench home`, with a billion parameters and all volunteers present. No swarm runs: the
real plan assigns the chunks, and each voter draws its real sample for many rounds.
"""

from dataclasses import dataclass

from benchmarks.home import charters
from swarm.chain.committee import MAX_VOTERS
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.link_claims import LinkClaimLimits
from swarm.reduce.plan import ReducePlan
from swarm.reduce.sampling import Sampling
from swarm.reduce.shares import OwnerLimits

VOLUNTEERS = (50, 200, 1000)
_ROUNDS = 400
_MIN_SERVERS = 2
_DIALABLE_EVERY = 5
_SERVER_LINK = {"up_bps": 10**9, "down_bps": 10**9}
_HOME_LINK = {"up_bps": 20 * 10**6, "down_bps": 100 * 10**6}


@dataclass(frozen=True)
class LargeRun:
    """What the voters of one public run check."""

    volunteers: int
    servers: int
    voters: int
    checked_share: float
    """The share of the chunks that at least one admitted peer draws in a round."""


def measure_large_run(volunteers: int) -> LargeRun:
    """Draw the voters' samples in a run with this many volunteers, and as many servers as `found` asks for."""
    charter = charters.as_public(charters.founded_charter(10**9, 20))
    run = Run(charter).of_round(1)
    servers = max(_MIN_SERVERS, charters.servers_needed(charter, volunteers))
    admitted = max(servers, charters.ADMITTED_PEERS)
    participants = tuple(_make_participant(index, servers, admitted) for index in range(admitted + volunteers))
    roster = Roster(1, wire.Ballot(1, participants[0].peer), participants, weights=(1,) * len(participants))
    plan = ReducePlan(
        roster,
        run.grid.chunks,
        charter.reduce.levels,
        run.min_members,
        OwnerLimits.for_run(run, frozenset(), frozenset()),
        charter.deadlines.fastest_bps,
        LinkClaimLimits.for_run(run),
    )
    voters = MAX_VOTERS if admitted >= MAX_VOTERS else charters.ADMITTED_PEERS
    sampling = Sampling(run, roster, plan, VoterSet(frozenset(roster.peers[:voters]), frozenset()))

    checked_chunks = 0
    for number in range(_ROUNDS):
        samples = [sampling.draw(checker, f"{checker}/{number}".encode()) for checker in sampling.checkers]
        checked_chunks += len(frozenset[int]().union(*samples))
    return LargeRun(volunteers, servers, voters, round(checked_chunks / (_ROUNDS * run.grid.chunks), 4))


def _make_participant(index: int, servers: int, admitted: int) -> Participant:
    """Return a roster's entry. The servers come first, then the admitted PCs, and then the volunteers."""
    is_server = index < servers
    return Participant(
        PeerId(f"p{index:04}"),
        member="founder" if index < admitted else OPEN_MEMBER,
        region="world",
        contributes=not is_server,
        dialable=index < admitted or index % _DIALABLE_EVERY == 0,
        tokens=0 if is_server else 1,
        is_auxiliary=is_server,
        **(_SERVER_LINK if is_server else _HOME_LINK),
    )
