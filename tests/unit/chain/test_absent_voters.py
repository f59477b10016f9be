"""Tests which voters keep their vote when a leader leaves them out, or when they stop cleanly."""

from collections.abc import Collection, Set
from dataclasses import replace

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
from tests.simulation import peer_identity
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
    assert voters.rule.may_close(roster.peers)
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


def voters_after_stops(
    run: Run, leaving: Collection[int], *, has_volunteer: bool = False, voters: VoterSet | None = None
) -> VoterSet:
    """Return the voters after a round of `voters`, or of all genesis peers, in which those with these numbers leave."""
    genesis = run.charter.genesis
    voters = voters or VoterSet.genesis(run)
    participants = [
        Participant(peer, member, "", contributes=True, dialable=True, tokens=1, leaves=number in leaving)
        for number, (peer, member) in enumerate(zip(genesis.peers, genesis.members, strict=True))
        if peer in voters.peers
    ]
    if has_volunteer:
        participants.append(Participant(PeerId("stranger"), OPEN_MEMBER, "", contributes=True, dialable=True, tokens=1))
    roster = Roster(1, wire.Ballot(1, genesis.peers[0]), tuple(participants), weights=(1,) * len(participants))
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


@pytest.mark.parametrize(("members", "faults", "voters", "tolerated"), [(4, 1, 3, 0), (7, 2, 5, 1)])
def test_stopped_member_gives_up_its_vote_if_the_others_tolerate_as_many_faults_without_it(
    members: int, faults: int, voters: int, tolerated: int
) -> None:
    """Not all members vote, as after `run recover`."""
    run = Run(consortium_charter(members, members=members, faults=faults))
    genesis = VoterSet.genesis(run)
    peers = run.charter.genesis.peers[:voters]
    member_of = {peer: member for peer, member in genesis.members if peer in peers}
    recovered = replace(genesis, peers=frozenset(peers), members=frozenset(member_of.items()))
    assert recovered.faults == tolerated

    next_voters = voters_after_stops(run, [0], voters=recovered)

    assert next_voters.peers == set(peers[1:])
    assert next_voters.faults == tolerated


@pytest.mark.parametrize(("leaving", "has_volunteer"), [([1], False), ([0, 1], True)])
def test_stopped_members_keep_their_votes_if_the_witnesses_would_otherwise_lose_theirs(
    leaving: list[int], *, has_volunteer: bool
) -> None:
    witnesses = tuple(peer_identity(number).peer_id for number in range(10, 14))
    run = Run(consortium_charter(2, members=2, witnesses=witnesses, faults=1))

    next_voters = voters_after_stops(run, leaving, has_volunteer=has_volunteer)

    assert next_voters.stopped == {run.charter.genesis.peers[number] for number in leaving}
    assert next_voters.faults == 1


def test_volunteers_do_not_replace_the_vote_of_a_stopped_member() -> None:
    run = Run(consortium_charter(4, members=4))

    next_voters = voters_after_stops(run, [3], has_volunteer=True)

    assert next_voters.stopped == {run.charter.genesis.peers[3]}


def test_clean_stop_gives_up_the_vote_in_a_run_that_older_peers_share() -> None:
    run = Run(change_charter(consortium_charter(4, members=4), governance={"ordered_log": False}))

    next_voters = voters_after_stops(run, [3])

    assert next_voters.peers == set(run.charter.genesis.peers[:3])
