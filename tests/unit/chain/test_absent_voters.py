"""Tests which voters keep their vote when a leader leaves them out, or when they stop cleanly."""

from collections.abc import Collection, Set

import pytest

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.unit.chain.samples import small_charter

RUN = Run(
    change_charter(small_charter(4), quorum={"faults": 1}, reduce={"verified": True}, governance={"ordered_log": True})
)
MEMBERS = [member.name for member in RUN.charter.members[:4]]
SERVERS = [PeerId(f"{member}-server") for member in MEMBERS]
MEMBER_OF = {PeerId(f"{member}-{role}"): member for member in MEMBERS for role in ("server", "trainer-1", "trainer-2")}
"""Each member has a dialable server, and two trainers behind NAT."""
EVERYBODY = frozenset(MEMBER_OF)
VOTERS = VoterSet(
    EVERYBODY, frozenset(), undialable=EVERYBODY.difference(SERVERS), members=frozenset(MEMBER_OF.items()), max_faults=1
)


def voters_after(voters: VoterSet, left_out: Set[PeerId], leaving: Set[PeerId] = frozenset()) -> VoterSet:
    """Return the voters after a valid roster of the first server that lacks some peers."""
    participants = tuple(
        Participant(
            peer, MEMBER_OF[peer], "", contributes=True, dialable=peer in SERVERS, tokens=1, leaves=peer in leaving
        )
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


def test_stopped_servers_keep_their_votes_if_only_one_member_could_lead_without_them() -> None:
    next_voters = voters_after(VOTERS, left_out=set(), leaving=set(SERVERS[1:]))

    assert next_voters.eligible_leaders == set(SERVERS)


def test_stopped_trainers_leave_their_members_vote_to_its_server() -> None:
    next_voters = voters_after(VOTERS, left_out=set(), leaving=EVERYBODY.difference(SERVERS))

    assert next_voters.peers == set(SERVERS)


def voters_after_stops(run: Run, leaving: Collection[int], *, has_volunteer: bool = False) -> VoterSet:
    """Return the voters after a first round in which the genesis peers with these numbers leave."""
    genesis = run.charter.genesis
    participants = [
        Participant(peer, member, "", contributes=True, dialable=True, tokens=1, leaves=number in leaving)
        for number, (peer, member) in enumerate(zip(genesis.peers, genesis.members, strict=True))
    ]
    if has_volunteer:
        participants.append(Participant(PeerId("stranger"), OPEN_MEMBER, "", contributes=True, dialable=True, tokens=1))
    roster = Roster(1, wire.Ballot(1, genesis.peers[0]), tuple(participants), weights=(1,) * len(participants))
    voters = VoterSet.genesis(run)
    return VoterSet.after(run, roster, voters, absent=voters.absent_from(run, roster))


@pytest.mark.parametrize(
    ("members", "faults", "leaving", "votes"),
    [(4, 1, 1, 4), (4, 1, 4, 4), (5, 1, 1, 4), (6, 1, 3, 4), (6, 1, 4, 6), (7, 2, 1, 7), (8, 2, 2, 7)],
)
def test_clean_stops_lower_no_tolerance_and_keep_no_spare_vote_while_rounds_can_continue(
    members: int, faults: int, leaving: int, votes: int
) -> None:
    run = Run(consortium_charter(members, members=members, faults=faults))

    next_voters = voters_after_stops(run, range(leaving))

    assert next_voters.faults == faults
    assert next_voters.vote_weights.total == votes


def test_volunteers_do_not_replace_the_vote_of_a_stopped_member() -> None:
    run = Run(consortium_charter(4, members=4))

    next_voters = voters_after_stops(run, [3], has_volunteer=True)

    assert next_voters.stopped == {run.charter.genesis.peers[3]}


def test_clean_stop_gives_up_the_vote_in_a_run_that_older_peers_share() -> None:
    run = Run(change_charter(consortium_charter(4, members=4), governance={"ordered_log": False}))

    next_voters = voters_after_stops(run, [3])

    assert next_voters.peers == set(run.charter.genesis.peers[:3])
