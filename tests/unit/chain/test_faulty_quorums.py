"""Tests the arithmetic of quorums that tolerate faulty members, over all subsets of small voter sets."""

from itertools import combinations, combinations_with_replacement

import pytest

from swarm.chain.voter_set import VoterSet
from swarm.charter.faults import FaultTolerance
from swarm.identity.peer_id import PeerId


def make_voter_set(members: str, witnesses: int, max_faults: int) -> VoterSet:
    """Return a voter set with one peer for each letter, which names its member."""
    member_of = {PeerId(f"p{number}"): member for number, member in enumerate(members)}
    witness_ids = frozenset(PeerId(f"w{number}") for number in range(witnesses))
    return VoterSet(frozenset(member_of), witness_ids, members=frozenset(member_of.items()), max_faults=max_faults)


@pytest.mark.parametrize(
    ("members", "max_faults", "faults", "quorum"),
    [(3, 1, 0, 2), (4, 0, 0, 3), (4, 1, 1, 3), (5, 1, 1, 4), (6, 1, 1, 4), (6, 2, 1, 4), (7, 1, 1, 5), (7, 2, 2, 5)],
)
def test_the_size_of_a_quorum_is_the_one_that_the_charter_states(
    members: int, max_faults: int, faults: int, quorum: int
) -> None:
    voter_set = make_voter_set("abcdefg"[:members], 0, max_faults)

    assert voter_set.faults == faults
    assert len(voter_set.rule.certificate_signers(sorted(voter_set.voters))) == quorum
    assert FaultTolerance(members, faults).quorum == quorum


@pytest.mark.parametrize(
    ("members", "witnesses", "max_faults"),
    [("abcd", 0, 1), ("abc", 1, 1), ("abcde", 0, 1), ("aaabbcd", 0, 1), ("aabbc", 2, 1), ("aabcdefg", 0, 2)],
)
def test_quorums_share_an_honest_voter_and_the_honest_voters_are_one(
    members: str, witnesses: int, max_faults: int
) -> None:
    voter_set = make_voter_set(members, witnesses, max_faults)
    voters = voter_set.voters
    parties = [{peer for peer, member in voter_set.members if member == name} for name in set(members)]
    parties += [{witness} for witness in voter_set.witnesses]
    subsets = [frozenset(subset) for size in range(len(voters) + 1) for subset in combinations(voters, size)]
    quorums = [subset for subset in subsets if voter_set.has_quorum(subset)]
    overlaps = {first & second for first, second in combinations_with_replacement(quorums, 2)}
    assert voter_set.faults == max_faults

    for faulty_parties in combinations(parties, max_faults):
        faulty = frozenset().union(*faulty_parties)
        assert all(overlap - faulty for overlap in overlaps)
        assert voter_set.has_quorum(voters - faulty)
        assert not voter_set.includes_honest(faulty)
    assert all(voter_set.includes_honest(overlap) for overlap in overlaps)
