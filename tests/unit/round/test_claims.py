"""Tests that a peer believes a claim about the open round only once an honest voter must have made it."""

import random

from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId
from swarm.round.timing.claims import Claims

PEERS = tuple(PeerId(f"p{number}") for number in range(7))
FOUR_VOTERS = VoterSet(frozenset(PEERS[:4]), frozenset(), max_faults=1)


def claims_of(voter_set: VoterSet, *claims: tuple[int, float]) -> Claims:
    """Return the claims after peers with these numbers have made them."""
    noted = Claims()
    for number, claim in claims:
        noted.note(voter_set, PEERS[number], claim)
    return noted


def test_one_voter_is_believed_only_in_a_run_without_faults() -> None:
    trusting = VoterSet(FOUR_VOTERS.peers, frozenset())

    assert claims_of(trusting, (0, 9)).credible(trusting) == 9
    assert claims_of(FOUR_VOTERS, (0, 9), (0, 10)).credible(FOUR_VOTERS) is None


def test_a_stranger_adds_nothing_to_a_claim() -> None:
    claims = claims_of(FOUR_VOTERS, (0, 9), (5, 9), (6, 9))

    assert claims.credible(FOUR_VOTERS) is None
    assert claims.claimants(9) == {PEERS[0]}


def test_a_claim_cannot_be_taken_back() -> None:
    assert claims_of(FOUR_VOTERS, (0, 9), (1, 5), (0, 1), (1, 1)).credible(FOUR_VOTERS) == 5


def test_the_peers_of_one_member_count_as_one_voter() -> None:
    members = frozenset(zip(PEERS, "aaaabcd", strict=True))
    voter_set = VoterSet(frozenset(PEERS), frozenset(), members=members, max_faults=1)
    of_one_member = [(number, 9) for number in range(4)]

    assert claims_of(voter_set, *of_one_member).credible(voter_set) is None
    assert claims_of(voter_set, *of_one_member, (4, 3)).credible(voter_set) == 3


def test_the_credible_claim_lies_among_the_honest_ones_whatever_the_faulty_voters_claim() -> None:
    voter_set = VoterSet(frozenset(PEERS), frozenset(), max_faults=2)
    draw = random.Random(0)
    for _ in range(100):
        honest = [draw.randint(1, 9) for _ in range(5)]
        faulty = [draw.choice((-1, 5, 10**9)) for _ in range(2)]

        credible = claims_of(voter_set, *enumerate(honest + faulty)).credible(voter_set)

        assert credible is not None
        assert sorted(honest)[-3] <= credible <= max(honest)
