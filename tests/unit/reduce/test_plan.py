"""Tests of `ReducePlan`: each part has one path, shares follow measured rates, and each owner has a fallback.

Peers average in a tree of groups: the root, its regions, and the cohorts into which a large region is divided. In each
group, one dialable peer owns a chunk. It adds up the group's parts of that chunk, and sends the sum upstream to the
owner in the parent group. A peer's scope is the largest group in which it owns the chunk, and a sender's branch is the
largest group that contains it but not the receiver. Peers are named by their roster indices.
"""

import itertools
import math
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import dataclass
from fractions import Fraction

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from swarm.chain.roster import Roster
from swarm.reduce import group_tree
from swarm.reduce.group_tree import MAX_GROUP_PEERS, Group
from swarm.reduce.plan import ReducePlan
from swarm.reduce.shares import MAX_RATE_BPS, interleave, owner_shares
from tests.long import example_count
from tests.unit.reduce.rosters import MBIT, roster_in_regions

NOBODY = frozenset[int]()


def leaf_groups(group: Group) -> list[Group]:
    if not group.children:
        return [group]
    return list(itertools.chain.from_iterable(leaf_groups(child) for child in group.children))


def parent_groups(group: Group) -> list[Group]:
    """Return all groups in this tree that have children."""
    if not group.children:
        return []
    parents = [group]
    for child in group.children:
        parents += parent_groups(child)
    return parents


def regions_in(group: Group, roster: Roster) -> set[str]:
    return {roster.participants[index].region for index in group.indices}


def root_owner(plan: ReducePlan, chunk: int, failed: Set[int] = NOBODY) -> int | None:
    """Return the peer that computes the chunk's final result."""
    return plan.owner(plan.root, chunk, failed)


@dataclass
class Scenario:
    plan: ReducePlan
    roster: Roster
    chunks: range
    failed: frozenset[int]

    @property
    def peers(self) -> range:
        return range(len(self.roster.participants))

    @property
    def dialable(self) -> set[int]:
        return {index for index in self.peers if self.roster.participants[index].dialable}


@st.composite
def scenarios(draw: st.DrawFn) -> Scenario:
    """Draw a plan of up to 24 peers in up to 4 regions, with cohorts of any size, and some peers that have failed."""
    regions = draw(st.lists(st.sampled_from(("eu", "asia", "us", "af")), min_size=1, max_size=24))
    everyone = range(len(regions))
    undialable = draw(st.frozensets(st.sampled_from(everyone), max_size=len(regions) - 1))
    rates_mbit = draw(st.lists(st.integers(0, 200), min_size=len(regions), max_size=len(regions)))
    round_number = draw(st.integers(1, 50))
    chunks = draw(st.integers(1, 20))

    rates_bps = [rate * MBIT for rate in rates_mbit]
    roster = roster_in_regions(regions, undialable=undialable, rates_bps=rates_bps, number=round_number)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(group_tree, "MAX_GROUP_PEERS", draw(st.sampled_from((2, 3, 5, 64))))
        plan = ReducePlan(roster, chunks, levels=draw(st.sampled_from((1, 2))))
    return Scenario(plan, roster, range(chunks), failed=draw(st.frozensets(st.sampled_from(everyone))))


@settings(max_examples=example_count(200))
@given(scenario=scenarios())
def test_every_chunk_has_one_path_from_every_participant_to_one_root(scenario: Scenario) -> None:
    plan = scenario.plan
    possible_owners = scenario.dialable - scenario.failed

    for chunk, peer in itertools.product(scenario.chunks, scenario.peers):
        root = root_owner(plan, chunk, scenario.failed)
        assert (root is None) == (not possible_owners)
        if root is None:
            with pytest.raises(LookupError):
                plan.upstream(peer, chunk, scenario.failed)
            continue

        path = [peer]
        receiver = plan.upstream(peer, chunk, scenario.failed)
        while receiver is not None:
            assert receiver in possible_owners
            assert receiver not in path
            assert len(path) <= plan.depth
            path.append(receiver)
            receiver = plan.upstream(receiver, chunk, scenario.failed)
        assert path[-1] == root


@settings(max_examples=example_count(200))
@given(scenario=scenarios())
def test_owner_of_a_chunk_in_a_group_also_owns_it_in_its_subgroup(scenario: Scenario) -> None:
    plan = scenario.plan

    for group, chunk in itertools.product(parent_groups(plan.root), scenario.chunks):
        owner = plan.owner(group, chunk, scenario.failed)
        if owner is None:
            continue

        (subgroup,) = [child for child in group.children if owner in child.indices]
        assert plan.owner(subgroup, chunk, scenario.failed) == owner
        scope = plan.scope(owner, chunk, scenario.failed)
        assert scope is not None
        assert group.indices <= scope.group.indices


@settings(max_examples=example_count(200))
@given(scenario=scenarios())
def test_a_senders_sum_covers_only_the_branch_that_its_receiver_expects(scenario: Scenario) -> None:
    plan = scenario.plan

    for chunk, sender in itertools.product(scenario.chunks, scenario.peers):
        if sender in scenario.failed or root_owner(plan, chunk, scenario.failed) is None:
            continue
        receiver = plan.upstream(sender, chunk, scenario.failed)
        scope = plan.scope(sender, chunk, scenario.failed)

        if receiver is None:
            assert scope is not None
            assert scope.group is plan.root
        elif scope is not None:
            branch = plan.branch(receiver, sender)
            assert scope.group.indices <= branch
            assert receiver not in scope.group.indices
            # Only this test's tiny cohorts can consist of one undialable peer within a larger branch.
            if sender in scenario.dialable or branch == {sender}:
                owners = plan.branch_owners(receiver, sender, chunk)
                assert sender == next(owner for owner in owners if owner not in scenario.failed)


@settings(max_examples=example_count(200))
@given(scenario=scenarios())
def test_a_branch_contains_the_sender_but_not_the_receiver(scenario: Scenario) -> None:
    for receiver, sender in itertools.product(scenario.peers, repeat=2):
        branch = scenario.plan.branch(receiver, sender)

        assert sender in branch
        if receiver != sender:
            assert receiver not in branch


@settings(max_examples=example_count(100))
@given(scenario=scenarios())
def test_every_dialable_peer_eventually_replaces_a_failed_owner(scenario: Scenario) -> None:
    for chunk in scenario.chunks:
        failed: set[int] = set()
        owner = root_owner(scenario.plan, chunk)
        while owner is not None:
            failed.add(owner)
            owner = root_owner(scenario.plan, chunk, failed)

        assert failed == scenario.dialable


@settings(max_examples=example_count(100))
@given(scenario=scenarios())
def test_groups_contain_every_participant_once_and_do_not_mix_regions(scenario: Scenario) -> None:
    root = scenario.plan.root

    for group in parent_groups(root):
        peers_of_children = itertools.chain.from_iterable(child.indices for child in group.children)
        assert sorted(peers_of_children) == sorted(group.indices)

    # Only a plan of one level ignores regions. Its cohorts hang directly below the root.
    if any(len(regions_in(leaf, scenario.roster)) > 1 for leaf in leaf_groups(root)):
        assert not any(child.children for child in root.children)


def test_two_levels_separate_regions_and_one_level_does_not() -> None:
    roster = roster_in_regions(["eu", "asia"] * 5 + ["us"])

    for leaf in leaf_groups(ReducePlan(roster, chunks=4, levels=2).root):
        assert len(regions_in(leaf, roster)) == 1
    assert len(leaf_groups(ReducePlan(roster, chunks=4, levels=1).root)) == 1


@pytest.mark.parametrize("peers", [65, 128, 129, 200, 500, 1000])
def test_large_regions_form_even_cohorts(peers: int) -> None:
    roster = roster_in_regions(["eu"] * peers, undialable=frozenset(range(0, peers, 3)))

    plan = ReducePlan(roster, chunks=7, levels=2)

    cohorts = leaf_groups(plan.root)
    assert len(cohorts) == math.ceil(peers / MAX_GROUP_PEERS)
    assert sorted(itertools.chain.from_iterable(cohort.indices for cohort in cohorts)) == list(range(peers))
    assert plan.depth == 2

    sizes = [len(cohort.indices) for cohort in cohorts]
    assert max(sizes) <= MAX_GROUP_PEERS
    assert max(sizes) - min(sizes) <= 1

    owner_counts = [len(cohort.candidates) for cohort in cohorts]
    assert min(owner_counts) > 0
    assert max(owner_counts) - min(owner_counts) <= 1


def test_cohorts_are_reshuffled_every_round() -> None:
    def cohort_of_peer_0(round_number: int) -> frozenset[int]:
        plan = ReducePlan(roster_in_regions(["eu"] * 130, number=round_number), chunks=3, levels=2)
        return next(cohort.indices for cohort in leaf_groups(plan.root) if 0 in cohort.indices)

    assert len({cohort_of_peer_0(round_number) for round_number in range(1, 6)}) == 5


def test_cohorts_are_children_of_their_region() -> None:
    roster = roster_in_regions(["eu"] * (MAX_GROUP_PEERS + 1) + ["asia"] * 3)

    plan = ReducePlan(roster, chunks=4, levels=2)

    assert plan.depth == 3
    assert sorted(len(region.children) for region in plan.root.children) == [0, 2]


def test_undialable_region_contributes_nothing_and_gets_results_from_the_root() -> None:
    asian_peers = frozenset({2, 3})
    plan = ReducePlan(roster_in_regions(["eu", "eu", "asia", "asia"], undialable=asian_peers), chunks=6, levels=2)

    for chunk in range(6):
        root = root_owner(plan, chunk)
        assert root in (0, 1)
        for peer in asian_peers:
            assert plan.upstream(peer, chunk, failed=NOBODY) == root
            assert plan.scope(peer, chunk, failed=NOBODY) is None
            assert root not in plan.neighbours(peer)


@pytest.mark.parametrize("failed", [set[int](), {0}, {1}], ids=str)
def test_lone_undialable_peer_of_a_region_sends_its_sum_and_owns_no_result(failed: set[int]) -> None:
    lone_peer = 2
    plan = ReducePlan(roster_in_regions(["eu", "eu", "asia"], undialable=frozenset({lone_peer})), chunks=6, levels=2)

    for chunk in range(6):
        root = root_owner(plan, chunk, failed)
        assert root in {0, 1} - failed
        assert plan.upstream(lone_peer, chunk, failed) == root
        scope = plan.scope(lone_peer, chunk, failed)
        assert scope is not None
        assert scope.group.indices == {lone_peer}
        assert plan.branch(root, lone_peer) == {lone_peer}


def test_region_with_too_few_members_to_export_a_mean_owns_no_results() -> None:
    """A mean made there could not hold the region's own updates, so the region asks others for results."""
    roster = roster_in_regions(["eu"] * 3 + ["asia"] * 2)
    european_peers = {0, 1, 2}
    assert not roster.may_cross([0, 1, 2, 3, 4], min_members=3)

    plan = ReducePlan(roster, chunks=12, levels=2, min_members=3)
    unrestricted_plan = ReducePlan(roster, chunks=12, levels=2)

    assert {root_owner(plan, chunk) for chunk in range(12)} == european_peers
    assert {root_owner(unrestricted_plan, chunk) for chunk in range(12)} > european_peers
    # If nobody else is left, a result of zeros is better than none.
    assert root_owner(plan, chunk=0, failed=european_peers) in (3, 4)


def test_no_owner_is_left_when_all_dialable_peers_have_failed() -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 3, undialable=frozenset({2})), chunks=1, levels=2)

    with pytest.raises(LookupError):
        plan.upstream(index=2, chunk=0, failed={0, 1})


@pytest.mark.parametrize("regions", [["eu"] * 4, ["eu", "eu", "asia", "asia"]], ids=["one region", "two regions"])
def test_fallback_owners_share_the_chunks_of_a_failed_owner(regions: list[str]) -> None:
    plan = ReducePlan(roster_in_regions(regions), chunks=48, levels=2)
    orphaned_chunks = [chunk for chunk in range(48) if root_owner(plan, chunk) == 0]

    chunks_by_fallback = Counter(root_owner(plan, chunk, failed={0}) for chunk in orphaned_chunks)

    neighbours = plan.neighbours(0) - {0}
    assert set(chunks_by_fallback) == neighbours
    assert max(chunks_by_fallback.values()) - min(chunks_by_fallback.values()) <= len(neighbours)


# An owner's share is the fraction of all chunks that it owns.

UNKNOWN_RATE = 0
MAX_RATE_MBIT = MAX_RATE_BPS // MBIT
UNEQUAL_RATES_BPS = [100 * MBIT, 100 * MBIT, 60 * MBIT, 60 * MBIT]


def shares_for(rates_mbit: Sequence[int]) -> list[float]:
    weights = owner_shares([rate * MBIT for rate in rates_mbit], peers=len(rates_mbit))
    return [weight / sum(weights) for weight in weights]


def longest_upload(rates: Sequence[int], shares: Sequence[float]) -> float:
    """Return the slowest peer's time for updates of size 1.

    A peer sends `1 - share` as parts, and `share` as results to each of the other peers.
    """
    return max((1 + (len(rates) - 2) * share) / rate for share, rate in zip(shares, rates, strict=True))


def test_faster_peers_own_more_so_that_all_finish_together() -> None:
    assert shares_for([100, 100, 60, 60]) == pytest.approx([0.4375, 0.4375, 0.0625, 0.0625])


def test_peer_that_is_the_slowest_even_without_chunks_owns_none() -> None:
    assert shares_for([100, 100, 100, 20]) == pytest.approx([1 / 3, 1 / 3, 1 / 3, 0.0])


@pytest.mark.parametrize(
    "rates_mbit",
    [
        pytest.param([100, 100, 100, 100], id="equal rates"),
        pytest.param([100, 90, 100, 95], id="within the noise of measuring"),
        pytest.param([UNKNOWN_RATE] * 3, id="unknown rates"),
        pytest.param([100, 10], id="two peers send the same whatever the split"),
        pytest.param([MAX_RATE_MBIT, 5 * MAX_RATE_MBIT, 40 * MAX_RATE_MBIT], id="above the highest rate that counts"),
    ],
)
def test_shares_are_equal(rates_mbit: list[int]) -> None:
    assert shares_for(rates_mbit) == [1 / len(rates_mbit)] * len(rates_mbit)


def test_unknown_rate_counts_as_the_median_of_the_known_rates() -> None:
    assert shares_for([100, 100, 60, 60, UNKNOWN_RATE]) == shares_for([100, 100, 60, 60, 60])


@settings(max_examples=example_count(300))
@given(rates=st.lists(st.integers(1, 1000), min_size=3, max_size=64))
def test_shares_are_never_worse_than_an_equal_split(rates: list[int]) -> None:
    shares = shares_for(rates)

    equal_shares = [1 / len(rates)] * len(rates)
    assert sum(shares) == pytest.approx(1)
    assert min(shares) >= 0
    assert longest_upload(rates, shares) <= longest_upload(rates, equal_shares) * (1 + 1e-9)


@settings(max_examples=example_count(150))
@given(rates=st.lists(st.integers(1, 1000), min_size=3, max_size=16), data=st.data())
def test_moving_chunks_between_owners_never_improves_the_split(rates: list[int], data: st.DataObject) -> None:
    assume(max(rates) * 100 > min(rates) * 115)  # rates within 15 % count as equal
    shares = shares_for(rates)
    source, target = data.draw(st.lists(st.integers(0, len(rates) - 1), min_size=2, max_size=2, unique=True))
    amount = shares[source] * data.draw(st.floats(0, 1))

    moved_shares = list(shares)
    moved_shares[source] -= amount
    moved_shares[target] += amount

    assert longest_upload(rates, shares) <= longest_upload(rates, moved_shares) * (1 + 1e-9)


@settings(max_examples=example_count(200))
@given(weights=st.lists(st.integers(0, 2**40), min_size=1, max_size=20).filter(any), turns=st.integers(1, 300))
def test_interleaved_turns_match_the_weights_within_one_and_are_evenly_spread(weights: list[int], turns: int) -> None:
    sequence = interleave(weights, turns)

    turns_by_index = Counter(sequence)
    assert len(sequence) == turns
    assert not any(weights[index] == 0 for index in turns_by_index)
    for index, weight in enumerate(weights):
        fair_turns = Fraction(turns * weight, sum(weights))
        assert fair_turns - 1 < turns_by_index[index] <= fair_turns + 1
        if turns_by_index[index] > 1:
            # Between two turns of an index lies its fair gap, and at most one turn more for every index.
            positions = [position for position, chosen in enumerate(sequence) if chosen == index]
            gaps = [later - earlier for earlier, later in itertools.pairwise(positions)]
            assert max(gaps) <= turns / turns_by_index[index] + len(turns_by_index)


def test_owners_with_unequal_rates_own_their_computed_shares() -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 4, rates_bps=UNEQUAL_RATES_BPS), chunks=64, levels=2)

    chunks_by_owner = Counter(root_owner(plan, chunk) for chunk in range(64))

    assert chunks_by_owner == {0: 28, 1: 28, 2: 4, 3: 4}  # 0.4375 and 0.0625 of 64


def test_owners_take_turns_from_round_to_round() -> None:
    """With fewer chunks than peers, a peer without a chunk gets one in a later round."""
    plans = [ReducePlan(roster_in_regions(["eu"] * 3, number=number), chunks=3, levels=2) for number in (1, 2, 3)]

    assert {root_owner(plan, chunk=0) for plan in plans} == {0, 1, 2}


def test_planned_rates_of_a_peers_streams_add_up_to_its_link_rate() -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 4, rates_bps=UNEQUAL_RATES_BPS), chunks=1600, levels=1)
    chunks_by_owner = Counter(plan.root.first_owners)

    for peer, link_bps in enumerate(UNEQUAL_RATES_BPS):
        others = set(range(4)) - {peer}
        parts_bps = sum(plan.lane_rate_bps(peer, chunks_by_owner[other]) or 0 for other in others)
        results_bps = len(others) * (plan.lane_rate_bps(peer, chunks_by_owner[peer]) or 0)
        assert parts_bps + results_bps == pytest.approx(link_bps, rel=0.01)  # pyright: ignore[reportUnknownMemberType]


@pytest.mark.parametrize("rates_bps", [(), (100 * MBIT, 100 * MBIT, 90 * MBIT)], ids=["unknown", "nearly equal"])
def test_streams_of_equal_owners_are_not_limited(rates_bps: tuple[int, ...]) -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 3, rates_bps=rates_bps), chunks=100, levels=1)

    assert plan.lane_rate_bps(index=0, chunks=33) is None


def test_links_above_a_gigabit_count_only_if_the_charter_says_so() -> None:
    roster = roster_in_regions(["eu"] * 4, rates_bps=[10_000 * MBIT, 10_000 * MBIT, 1000 * MBIT, 1000 * MBIT])

    assert ReducePlan(roster, chunks=64, levels=2).root.owned == {0: 16, 1: 16, 2: 16, 3: 16}
    assert ReducePlan(roster, chunks=64, levels=2, fastest_bps=10_000 * MBIT).root.owned == {0: 32, 1: 32}
