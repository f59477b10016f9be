"""Tests that the voters together check a fifth of each owner's chunks, and that each stays within its quota."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import OPEN_MEMBER
from swarm.charter.sizes import CHECKED_SHARE
from swarm.reduce.plan import ReducePlan
from swarm.reduce.sampling import Sampling
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.unit.reduce.rosters import roster_in_regions

ROUNDS = 120
LARGE_CHUNK_ELEMENTS = 2**18


def make_sampling(
    regions: Sequence[str],
    chunks: int,
    *,
    voters: int | None = None,
    members: Sequence[str] = (),
    faults: int = 0,
    rates_bps: Sequence[int] = (),
    chunk_elements: int = LARGE_CHUNK_ELEMENTS,
) -> tuple[Sampling, ReducePlan]:
    """Return the sampling of a roster whose first peers vote. By default all do.

    Without `members`, each voter is a member of its own, and the other peers are volunteers.
    """
    charter = with_timed_rounds(legacy_charter(len(regions), min_contributors=3))
    run = Run(
        change_charter(
            charter, model={"parameters": chunks * chunk_elements}, reduce={"chunk_elements": chunk_elements}
        )
    )
    roster = roster_in_regions(regions, rates_bps=rates_bps)
    voting = roster.participants[:voters]
    members = members or [entry.member if entry in voting else OPEN_MEMBER for entry in roster.participants]
    participants = tuple(replace(entry, member=name) for entry, name in zip(roster.participants, members, strict=True))
    roster = replace(roster, participants=participants)
    voter_members = frozenset((entry.peer, entry.member) for entry in participants[:voters])
    voter_set = VoterSet(frozenset(roster.peers[:voters]), frozenset(), members=voter_members, max_faults=faults)
    plan = ReducePlan(roster, chunks, levels=2, min_members=run.min_members)
    return Sampling(run, roster, plan, voter_set), plan


def count_checks(sampling: Sampling, checkers: Sequence[int]) -> Counter[int]:
    """Return how often these voters have drawn each chunk in `ROUNDS` rounds."""
    secrets = [(checker, f"{checker}/{number}".encode()) for checker in checkers for number in range(ROUNDS)]
    return Counter(chunk for checker, secret in secrets for chunk in sampling.draw(checker, secret))


@pytest.mark.parametrize(("peers", "voters", "chunks"), [(4, 4, 40), (4, 4, 4), (9, 9, 18), (9, 1, 45), (9, 3, 45)])
def test_the_voters_together_check_a_fifth_of_the_other_owners_chunks(peers: int, voters: int, chunks: int) -> None:
    sampling, plan = make_sampling(("eu",) * peers, chunks, voters=voters)
    checkable = [chunk for chunk in range(chunks) if voters > 1 or chunk not in plan.owned(0)]

    checks = count_checks(sampling, range(voters))

    assert sorted(checks) == checkable
    expected = CHECKED_SHARE * ROUNDS * len(checkable)
    assert checks.total() == pytest.approx(expected, abs=3 * math.sqrt(expected))  # three standard deviations
    assert min(checks.values()) > ROUNDS * CHECKED_SHARE / 3, "no chunk is a safe place for a forgery"


def test_a_member_with_many_peers_cannot_shrink_the_samples_of_the_others() -> None:
    members = ("a", "b", "c", *["faulty"] * 29)
    sampling, _ = make_sampling(("eu",) * 32, chunks=320, members=members, faults=1)

    honest_rates = [sampling.rate(checker, owner=3) for checker in range(3)]
    rates_of_its_peers = [sampling.rate(checker, owner=0) for checker in range(3, 32)]

    assert sum(honest_rates) == pytest.approx(CHECKED_SHARE)
    assert sum(rates_of_its_peers) < 2 / 3 * CHECKED_SHARE


def test_a_server_makes_up_for_a_voter_on_a_home_link() -> None:
    peers = 50
    sampling, _ = make_sampling(("eu",) * peers, chunks=200, voters=2, rates_bps=[10**12, *[10**6] * (peers - 1)])

    server_rate, home_rate = (sampling.rate(checker, owner=2) for checker in (0, 1))

    assert server_rate + home_rate == pytest.approx(CHECKED_SHARE)
    assert home_rate * peers < 2, "it fetches less than two updates"


@pytest.mark.parametrize(("faults", "checkers"), [(0, 5), (1, 4)])
def test_a_members_peer_without_a_vote_checks_unless_a_fault_is_tolerated(faults: int, checkers: int) -> None:
    members = ("a", "b", "c", "d", "e", OPEN_MEMBER)
    sampling, _ = make_sampling(("eu",) * 6, chunks=60, voters=4, members=members, faults=faults)

    assert sampling.checkers == set(range(checkers))
    assert sum(sampling.rate(voter, owner=5) for voter in range(4)) == pytest.approx(CHECKED_SHARE)
    assert faults or sampling.rate(4, owner=5) == pytest.approx(CHECKED_SHARE / 4)


def test_a_lone_voter_among_many_trainers_fetches_no_more_than_two_updates() -> None:
    peers = 50
    chunks = 200
    sampling, _ = make_sampling(("eu",) * peers, chunks, voters=1)

    checks = count_checks(sampling, [0])

    fetched_updates = checks.total() / ROUNDS * peers / chunks
    assert fetched_updates == pytest.approx(2, rel=0.1)


def test_each_region_checks_all_chunks_because_it_has_a_sum_in_each() -> None:
    sampling, _ = make_sampling(("eu",) * 3 + ("asia",) * 3, chunks=12)

    for checkers in ((0, 1, 2), (3, 4, 5)):
        checks = count_checks(sampling, checkers)
        assert len(checks) == 12
        assert checks.total() / (ROUNDS * 12) > 0.85 * CHECKED_SHARE


@pytest.mark.parametrize("regions", [("eu",) * 4, ("eu",) * 3 + ("asia",) * 4], ids=["one region", "two regions"])
def test_an_honest_sample_leaves_room_in_every_owners_quota(regions: tuple[str, ...]) -> None:
    sampling, plan = make_sampling(regions, chunks=240)

    for number in range(20):
        sample = sampling.draw(0, bytes([number]))
        for owner in plan.neighbours(0) - {0}:
            assert len(sample.intersection(plan.owned(owner))) < sampling.quota(0, owner) < len(plan.owned(owner)) / 5


def test_a_sample_follows_from_the_secret_alone() -> None:
    sampling, _ = make_sampling(("eu",) * 4, chunks=240)

    assert sampling.draw(0, b"secret") == sampling.draw(0, b"secret")
    assert sampling.draw(0, b"secret") != sampling.draw(0, b"another")


def test_a_tiny_model_is_checked_whole() -> None:
    sampling, plan = make_sampling(("eu",) * 4, chunks=8, chunk_elements=256)

    assert sampling.draw(0, b"secret") == set(range(8)) - set(plan.owned(0))
