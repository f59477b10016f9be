"""Tests that a leader cannot become the only possible leader by leaving the other members' servers out."""

from collections.abc import Set

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.governing import change_charter
from tests.unit.chain.samples import small_charter

RUN = Run(change_charter(small_charter(4), quorum={"faults": 1}, reduce={"verified": True}))
MEMBERS = [member.name for member in RUN.charter.members[:4]]
SERVERS = [PeerId(f"{member}-server") for member in MEMBERS]
MEMBER_OF = {PeerId(f"{member}-{role}"): member for member in MEMBERS for role in ("server", "trainer-1", "trainer-2")}
"""Each member has a dialable server, and two trainers behind NAT."""
EVERYBODY = frozenset(MEMBER_OF)
VOTERS = VoterSet(
    EVERYBODY, frozenset(), undialable=EVERYBODY.difference(SERVERS), members=frozenset(MEMBER_OF.items()), max_faults=1
)


def voters_after(voters: VoterSet, left_out: Set[PeerId]) -> VoterSet:
    """Return the voters after a valid roster of the first server that lacks some peers."""
    participants = tuple(
        Participant(peer, MEMBER_OF[peer], "", contributes=True, dialable=peer in SERVERS, tokens=1)
        for peer in sorted(EVERYBODY - left_out)
    )
    roster = Roster(1, wire.Ballot(1, SERVERS[0]), participants, weights=(1,) * len(participants))
    assert voters.may_close(roster.peers)
    return VoterSet.after(RUN, roster, voters, absent=voters.absent_from(RUN, roster))


def test_servers_keep_their_votes_if_only_one_member_could_lead_without_them() -> None:
    other_servers = set(SERVERS[1:])

    next_voters = voters_after(VOTERS, other_servers)

    assert next_voters.eligible_leaders == set(SERVERS)
    assert voters_after(next_voters, other_servers) == next_voters
    assert not next_voters.replaceable(other_servers), "asking for a record that replaces them would never end"


def test_servers_are_replaced_as_long_as_two_members_can_lead() -> None:
    crashed = set(SERVERS[2:])
    assert VOTERS.replaceable(crashed) == crashed

    next_voters = voters_after(VOTERS, crashed)

    assert next_voters.peers == EVERYBODY - crashed
    assert voters_after(next_voters, set(SERVERS[1:])).eligible_leaders == set(SERVERS[:2])
