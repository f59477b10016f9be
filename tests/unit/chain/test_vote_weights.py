"""Tests of vote weights: any two quorums overlap, and a member gains no weight by running more peers.

Each member has one vote, which is split evenly among its peers. A witness, a voter without a model, has a vote of its
own, as has a peer whose member is unknown. If there is only one member, its peers and the witnesses share one vote.
"""

from collections.abc import Mapping
from fractions import Fraction
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.chain.vote_weights import VoteWeights, assign_vote_weights
from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId

PEER_COUNTS = st.dictionaries(st.sampled_from(["a", "b", "c", "d", "open"]), st.integers(1, 7), min_size=1)
"""Draws some members, and how many peers each has."""


def member_by_peer(peer_counts: Mapping[str, int]) -> dict[PeerId, str]:
    """Name the peers of member "a" as "a0", "a1" and so on, and return each peer's member."""
    members: dict[PeerId, str] = {}
    for member, count in peer_counts.items():
        members |= dict.fromkeys(make_ids(member, count), member)
    return members


def make_ids(prefix: str, count: int) -> list[PeerId]:
    return [PeerId(f"{prefix}{number}") for number in range(count)]


def make_weights(peer_counts: Mapping[str, int], witnesses: int, unknown_peers: int = 0) -> VoteWeights:
    members = member_by_peer(peer_counts)
    peers = [*members, *make_ids("unknown", unknown_peers)]
    return assign_vote_weights(peers, make_ids("witness", witnesses), members)


def all_voters(peer_counts: Mapping[str, int], witnesses: int, unknown_peers: int = 0) -> list[PeerId]:
    return [*member_by_peer(peer_counts), *make_ids("unknown", unknown_peers), *make_ids("witness", witnesses)]


def make_voter_set(peer_counts: Mapping[str, int], witnesses: int) -> VoterSet:
    members = member_by_peer(peer_counts)
    return VoterSet(frozenset(members), frozenset(make_ids("witness", witnesses)), members=frozenset(members.items()))


@given(PEER_COUNTS, st.integers(0, 3), st.integers(0, 3), st.data())
def test_any_two_quorums_have_a_voter_in_common(
    peer_counts: dict[str, int], witnesses: int, unknown_peers: int, data: st.DataObject
) -> None:
    weights = make_weights(peer_counts, witnesses, unknown_peers)
    voters = all_voters(peer_counts, witnesses, unknown_peers)

    one_side = data.draw(st.sets(st.sampled_from(voters)))
    other_side = set(voters) - one_side

    assert not (weights.is_majority(one_side) and weights.is_majority(other_side))
    assert weights.is_majority(voters)
    assert weights.count(voters) == weights.total


@given(PEER_COUNTS.filter(lambda counts: len(counts) > 1), st.integers(0, 2), st.data())
def test_extra_peers_give_a_member_no_more_vote_weight(
    peer_counts: dict[str, int], witnesses: int, data: st.DataObject
) -> None:
    member = data.draw(st.sampled_from(sorted(peer_counts)))
    inflated_count = peer_counts[member] + data.draw(st.integers(1, 50))
    peers_before = make_ids(member, peer_counts[member])
    peers_after = make_ids(member, inflated_count)

    before = make_weights(peer_counts, witnesses)
    after = make_weights({**peer_counts, member: inflated_count}, witnesses)

    assert before.total == after.total
    assert before.count(peers_before) == after.count(peers_after) == 1
    # The member can neither complete nor block a quorum that it could not before.
    other_peers = sorted(set(member_by_peer(peer_counts)) - set(peers_before))
    for count in range(len(other_peers) + 1):
        allies = other_peers[:count]
        assert before.is_majority(allies + peers_before) == after.is_majority(allies + peers_after)
        assert before.is_majority(allies) == after.is_majority(allies)


@given(PEER_COUNTS, st.integers(0, 3), st.data())
def test_quorum_matches_a_naive_count(peer_counts: dict[str, int], witnesses: int, data: st.DataObject) -> None:
    weights = make_weights(peer_counts, witnesses)
    voters = all_voters(peer_counts, witnesses)
    present = data.draw(st.sets(st.sampled_from(voters)))

    if len(peer_counts) == 1:
        assert weights.is_majority(present) == (2 * len(present) > len(voters))
        return

    members = member_by_peer(peer_counts)
    votes = sum(Fraction(1, peer_counts[members[voter]]) if voter in members else 1 for voter in present)
    assert weights.count(present) == votes
    assert weights.is_majority(present) == (2 * votes > len(peer_counts) + witnesses)


@given(PEER_COUNTS, st.integers(0, 3), st.randoms(use_true_random=False))
def test_certificate_has_the_shortest_prefix_that_is_a_quorum(
    peer_counts: dict[str, int], witnesses: int, random: Random
) -> None:
    voter_set = make_voter_set(peer_counts, witnesses)
    order = [PeerId("a stranger"), *sorted(voter_set.voters)]
    random.shuffle(order)

    quorum = voter_set.rule.certificate_signers(order)

    assert voter_set.has_quorum(quorum)
    assert not voter_set.has_quorum(quorum[:-1])
    assert set(quorum) <= voter_set.voters
    assert quorum == [peer for peer in order if peer in quorum]


@given(st.integers(1, 9), st.integers(0, 3), st.data())
def test_sole_members_vote_weight_is_split_evenly_and_needs_no_witness(
    peers: int, witnesses: int, data: st.DataObject
) -> None:
    weights = make_weights({"a": peers}, witnesses)
    present = data.draw(st.sets(st.sampled_from(all_voters({"a": peers}, witnesses))))

    assert weights.total == 1
    assert weights.count(present) == Fraction(len(present), peers + witnesses)
    assert weights.is_majority(make_ids("a", peers)) == (peers > witnesses)


def test_one_dead_peer_of_a_two_peer_member_costs_half_a_vote() -> None:
    a0, a1, b0, c0 = (PeerId(name) for name in ("a0", "a1", "b0", "c0"))

    weights = make_weights({"a": 2, "b": 1, "c": 1}, witnesses=0)

    assert weights.count([a1, b0, c0]) == Fraction(5, 2)
    assert not weights.is_majority([a0, b0])
    assert weights.is_majority([a0, a1, b0])


@pytest.mark.parametrize("peer_counts", [{"a": 1}, {"a": 2}, {"a": 1, "b": 1}, {"a": 5, "b": 1}], ids=str)
def test_voter_set_is_thin_if_one_failure_can_cost_the_quorum(peer_counts: dict[str, int]) -> None:
    assert make_voter_set(peer_counts, witnesses=0).is_thin


@pytest.mark.parametrize(
    ("peer_counts", "witnesses"), [({"a": 3}, 0), ({"a": 1, "b": 1}, 1), ({"a": 2, "b": 2}, 0), ({"a": 2}, 1)], ids=str
)
def test_voter_set_is_not_thin_if_it_survives_any_one_failure(peer_counts: dict[str, int], witnesses: int) -> None:
    assert not make_voter_set(peer_counts, witnesses).is_thin
