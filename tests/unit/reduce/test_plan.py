"""Tests of `ReducePlan`: each part has one path, shares follow measured rates, and each owner has a fallback."""

import itertools
from collections import Counter
from collections.abc import Sequence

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


def leaves(group: Group) -> list[Group]:
    return [leaf for child in group.children for leaf in leaves(child)] or [group]


def inner(group: Group) -> list[Group]:
    return [group, *(found for child in group.children for found in inner(child))] if group.children else []


@st.composite
def plans(draw: st.DrawFn) -> tuple[ReducePlan, Roster, int, frozenset[int]]:
    """A plan of up to 24 peers in up to 4 regions, with cohorts of any size, and a set of peers that have failed."""
    regions = draw(st.lists(st.sampled_from(("eu", "asia", "us", "af")), min_size=1, max_size=24))
    everyone = range(len(regions))
    undialable = draw(st.frozensets(st.sampled_from(everyone), max_size=len(regions) - 1))
    rates = draw(st.lists(st.integers(0, 200), min_size=len(regions), max_size=len(regions)))
    number = draw(st.integers(1, 50))
    chunks = draw(st.integers(1, 20))
    roster = roster_in_regions(regions, undialable=undialable, rates_bps=[rate * MBIT for rate in rates], number=number)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(group_tree, "MAX_GROUP_PEERS", draw(st.sampled_from((2, 3, 5, 64))))
        plan = ReducePlan(roster, chunks, draw(st.sampled_from((1, 2))))
    failed = draw(st.frozensets(st.sampled_from(everyone)))
    return plan, roster, chunks, failed


@settings(max_examples=example_count(200))
@given(made=plans())
def test_every_chunk_has_one_path_from_every_participant_to_one_root(
    made: tuple[ReducePlan, Roster, int, frozenset[int]],
) -> None:
    plan, roster, chunks, failed = made
    able = {number for number, participant in enumerate(roster.participants) if participant.dialable}
    for chunk in range(chunks):
        root = plan.owner(plan.root, chunk, failed)
        assert (root is None) == (able <= failed)
        for participant in range(len(roster.participants)):
            at = participant
            steps = 0
            if root is None:
                with pytest.raises(LookupError):
                    plan.upstream(participant, chunk, failed)
                continue
            while (above := plan.upstream(at, chunk, failed)) is not None:
                assert above not in failed
                assert above in able
                assert above != at
                at = above
                steps = steps + 1
                assert steps <= plan.depth
            assert at == root


@settings(max_examples=example_count(200))
@given(made=plans())
def test_owner_of_a_chunk_in_a_group_also_owns_it_in_its_subgroup(
    made: tuple[ReducePlan, Roster, int, frozenset[int]],
) -> None:
    plan, _, chunks, failed = made
    for group in inner(plan.root):
        for chunk in range(chunks):
            owner = plan.owner(group, chunk, failed)
            if owner is None:
                continue
            (child,) = [child for child in group.children if owner in child.indices]
            assert plan.owner(child, chunk, failed) == owner
            found = plan.scope(owner, chunk, failed)
            assert found is not None
            assert group.indices <= found[1].indices


@settings(max_examples=example_count(200))
@given(made=plans())
def test_scope_and_branch_fit_what_is_sent(made: tuple[ReducePlan, Roster, int, frozenset[int]]) -> None:
    """A participant's sum covers only the branch that the owner above assigns to it, without that owner."""
    plan, roster, chunks, failed = made
    for chunk in range(chunks):
        for participant in range(len(roster.participants)):
            if participant in failed or plan.owner(plan.root, chunk, failed) is None:
                continue
            above = plan.upstream(participant, chunk, failed)
            scope = plan.scope(participant, chunk, failed)
            if above is None:
                assert scope is not None
                assert scope[1] is plan.root
            elif scope is not None:
                assert scope[1].indices <= plan.branch(above, participant)
                assert above not in scope[1].indices
                if roster.participants[participant].dialable or plan.branch(above, participant) == {
                    participant
                }:  # no real cohort is one peer
                    owners = plan.branch_owners(above, participant, chunk)
                    assert participant == next(speaker for speaker in owners if speaker not in failed)
            for other in range(len(roster.participants)):
                granted = plan.branch(participant, other)
                assert other in granted
                assert participant == other or participant not in granted


@settings(max_examples=example_count(100))
@given(made=plans())
def test_every_dialable_peer_eventually_replaces_a_failed_owner(
    made: tuple[ReducePlan, Roster, int, frozenset[int]],
) -> None:
    plan, roster, chunks, _ = made
    able = {number for number, participant in enumerate(roster.participants) if participant.dialable}
    for chunk in range(chunks):
        failed: set[int] = set()
        while (owner := plan.owner(plan.root, chunk, failed)) is not None:
            failed.add(owner)
        assert failed == able


@settings(max_examples=example_count(100))
@given(made=plans())
def test_groups_contain_every_participant_once_and_do_not_mix_regions(
    made: tuple[ReducePlan, Roster, int, frozenset[int]],
) -> None:
    plan, roster, _, _ = made
    for group in inner(plan.root):
        assert sorted(participant for child in group.children for participant in child.indices) == sorted(group.indices)
    if len({participant.region for participant in roster.participants}) > 1 and plan.root.children:
        by_leaf = [
            {roster.participants[participant].region for participant in leaf.indices} for leaf in leaves(plan.root)
        ]
        flat = [regions for regions in by_leaf if len(regions) > 1]
        # With one level there are no regions, and cohorts of the one group may hold several.
        assert not flat or all(not child.children for child in plan.root.children)


def test_two_levels_never_put_two_regions_in_one_group_of_peers() -> None:
    roster = roster_in_regions(["eu", "asia"] * 5 + ["us"])
    assert all(
        len({roster.participants[participant].region for participant in leaf.indices}) == 1
        for leaf in leaves(ReducePlan(roster, 4, 2).root)
    )
    assert (
        leaves(ReducePlan(roster, 4, 1).root) == [ReducePlan(roster, 4, 1).root]
        or len(leaves(ReducePlan(roster, 4, 1).root)) == 1
    )


@pytest.mark.parametrize("peers", [65, 128, 129, 200, 500, 1000])
def test_large_regions_form_even_cohorts(peers: int) -> None:
    roster = roster_in_regions(["eu"] * peers, undialable=frozenset(range(0, peers, 3)))
    plan = ReducePlan(roster, 7, 2)
    groups = leaves(plan.root)
    sizes = [len(group.indices) for group in groups]
    assert len(groups) == -(-peers // MAX_GROUP_PEERS)
    assert max(sizes) <= MAX_GROUP_PEERS
    assert max(sizes) - min(sizes) <= 1
    assert sorted(participant for group in groups for participant in group.indices) == list(range(peers))
    owners_in = [len(group.candidates) for group in groups]
    assert min(owners_in) > 0
    assert max(owners_in) - min(owners_in) <= 1
    assert plan.depth == (1 if len(groups) == 1 else 2)


def test_cohorts_are_reshuffled_every_round() -> None:
    def cohort_of_first(number: int) -> frozenset[int]:
        plan = ReducePlan(roster_in_regions(["eu"] * 130, number=number), 3, 2)
        return next(group.indices for group in leaves(plan.root) if 0 in group.indices)

    assert len({cohort_of_first(number) for number in range(1, 6)}) == 5


def test_cohorts_are_children_of_their_region() -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 65 + ["asia"] * 3), 4, 2)
    assert plan.depth == 3
    assert sorted(len(child.children) for child in plan.root.children) == [0, 2]


def test_undialable_region_contributes_nothing_and_gets_results_from_the_root() -> None:
    plan = ReducePlan(roster_in_regions(["eu", "eu", "asia", "asia"], undialable=frozenset({2, 3})), 6, 2)
    for chunk in range(6):
        root = plan.owner(plan.root, chunk, set())
        assert root in (0, 1)
        for participant in (2, 3):
            assert plan.upstream(participant, chunk, set()) == root
            assert plan.scope(participant, chunk, set()) is None
            assert root not in plan.neighbours(participant)


def test_lone_undialable_peer_of_a_region_sends_its_sum_and_owns_no_result() -> None:
    plan = ReducePlan(roster_in_regions(["eu", "eu", "asia"], undialable=frozenset({2})), 6, 2)
    for chunk in range(6):
        for failed in (set[int](), {0}, {1}):
            root = plan.owner(plan.root, chunk, failed)
            assert root in {0, 1} - failed
            assert plan.upstream(2, chunk, failed) == root
            scope = plan.scope(2, chunk, failed)
            assert scope is not None
            assert scope[1].indices == {2}
            assert plan.branch(root, 2) == {2}


def test_region_with_too_few_members_to_export_a_mean_owns_no_results() -> None:
    """A mean made there could not hold the region's own updates, so the region asks others for results."""
    roster = roster_in_regions(["eu"] * 3 + ["asia"] * 2)
    plan = ReducePlan(roster, 12, 2, min_members=3)
    least = 3
    assert not roster.may_cross([0, 1, 2, 3, 4], least)
    roots = {plan.owner(plan.root, chunk, set()) for chunk in range(12)}
    assert roots == {0, 1, 2}
    assert {
        ReducePlan(roster, 12, 2).owner(ReducePlan(roster, 12, 2).root, chunk, set()) for chunk in range(12)
    } > roots
    assert plan.owner(plan.root, 0, {0, 1, 2}) in (3, 4), "nobody else is left, and zeros are better than nothing"


def test_no_owner_is_left_when_all_dialable_peers_have_failed() -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 3, undialable=frozenset({2})), 1, 2)
    with pytest.raises(LookupError):
        plan.upstream(2, 0, {0, 1})


@pytest.mark.parametrize("regions", [["eu"] * 4, ["eu", "eu", "asia", "asia"]])
def test_fallback_owners_share_the_chunks_of_a_failed_owner(regions: list[str]) -> None:
    plan = ReducePlan(roster_in_regions(regions), 48, 2)
    chunks = range(48)
    lost = [chunk for chunk in chunks if plan.owner(plan.root, chunk, set()) == 0]
    heirs = Counter(plan.owner(plan.root, chunk, {0}) for chunk in lost)
    near = plan.neighbours(0) - {0}
    assert set(heirs) == near
    assert max(heirs.values()) - min(heirs.values()) <= len(near)


# --- shares -----------------------------------------------------------------------------------------------------------


def of_all(rates: Sequence[int]) -> list[float]:
    found = owner_shares([rate * MBIT for rate in rates], len(rates))
    return [share / sum(found) for share in found]


def longest_s(rates: Sequence[int], part: Sequence[float]) -> float:
    """Time of the slowest for N bytes at these rates, by the formula in plan.py; N = 1."""
    return max((1 + (len(rates) - 2) * w) / rate for w, rate in zip(part, rates, strict=True))


def test_known_shares() -> None:
    assert of_all([100, 100, 60, 60]) == pytest.approx([0.4375, 0.4375, 0.0625, 0.0625])
    assert of_all([100, 100, 100, 20]) == pytest.approx([1 / 3, 1 / 3, 1 / 3, 0.0])
    assert of_all([100, 100, 100, 100]) == [0.25] * 4
    assert of_all([100, 90, 100, 95]) == [0.25] * 4, "what differs by the noise of measuring is equal"
    assert of_all([0, 0, 0]) == pytest.approx([1 / 3] * 3)
    assert of_all([100, 10]) == [0.5, 0.5], "with two peers the split makes no difference"
    fast = MAX_RATE_BPS // MBIT
    assert of_all([fast, 5 * fast, 40 * fast]) == pytest.approx([1 / 3] * 3)


def test_unknown_rate_counts_as_the_median_of_the_known_rates() -> None:
    assert of_all([100, 100, 60, 60, 0]) == of_all([100, 100, 60, 60, 60])


@settings(max_examples=example_count(300))
@given(rates=st.lists(st.integers(1, 1000), min_size=3, max_size=64))
def test_shares_are_never_worse_than_an_equal_split(rates: list[int]) -> None:
    part = of_all(rates)
    equal = [1 / len(rates)] * len(rates)
    assert sum(part) == pytest.approx(1)
    assert min(part) >= 0
    assert longest_s(rates, part) <= longest_s(rates, equal) * (1 + 1e-9)


@settings(max_examples=example_count(150))
@given(rates=st.lists(st.integers(1, 1000), min_size=3, max_size=16), data=st.data())
def test_moving_chunks_between_owners_never_improves_the_split(rates: list[int], data: st.DataObject) -> None:
    """The shares minimise the longest time: moving any amount from one owner to another makes nothing faster."""
    assume(max(rates) * 100 > min(rates) * 115)
    part = of_all(rates)
    giver, taker = data.draw(st.lists(st.integers(0, len(rates) - 1), min_size=2, max_size=2, unique=True))
    moved = part[giver] * data.draw(st.floats(0, 1))
    other = list(part)
    other[giver], other[taker] = part[giver] - moved, part[taker] + moved
    assert longest_s(rates, part) <= longest_s(rates, other) * (1 + 1e-9)


@settings(max_examples=example_count(200))
@given(weights=st.lists(st.integers(0, 2**40), min_size=1, max_size=20).filter(any), turns=st.integers(1, 300))
def test_interleaved_turns_match_the_weights_within_one_and_are_evenly_spread(weights: list[int], turns: int) -> None:
    sequence = interleave(weights, turns)
    total = sum(weights)
    counts = Counter(sequence)
    assert len(sequence) == turns
    assert not any(weights[index] == 0 for index in counts)
    for index, weight in enumerate(weights):
        due = turns * weight  # in parts of the total; one that comes out even may get a turn more
        assert due - total < counts[index] * total <= due + total
        if counts[index] > 1:
            # Between two turns of an index lies its fair gap, and at most one turn more for every index.
            places = [place for place, who in enumerate(sequence) if who == index]
            gaps = [later - earlier for earlier, later in itertools.pairwise(places)]
            assert max(gaps) <= turns / counts[index] + len(counts)


def test_owners_with_unequal_rates_own_their_computed_shares() -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 4, rates_bps=[100 * MBIT, 100 * MBIT, 60 * MBIT, 60 * MBIT]), 64, 2)
    owned = Counter(plan.owner(plan.root, chunk, set()) for chunk in range(64))
    assert owned == {0: 28, 1: 28, 2: 4, 3: 4}


def test_owners_take_turns_from_round_to_round() -> None:
    """With fewer chunks than peers, a peer without a chunk gets one in a later round."""
    firsts = {
        plan.owner(plan.root, 0, set())
        for plan in (ReducePlan(roster_in_regions(["eu"] * 3, number=n), 3, 2) for n in (1, 2, 3))
    }
    assert firsts == {0, 1, 2}


def test_lane_rates_make_all_links_of_unequal_owners_finish_together() -> None:
    rates_bps = [100 * MBIT, 100 * MBIT, 60 * MBIT, 60 * MBIT]
    plan = ReducePlan(roster_in_regions(["eu"] * 4, rates_bps=rates_bps), 1600, 1)
    owned = Counter(plan.root.first_owners)
    for participant, rate_bps in enumerate(rates_bps):
        parts = sum(plan.lane_rate_bps(participant, owned[other]) or 0 for other in range(4) if other != participant)
        results = 3 * (plan.lane_rate_bps(participant, owned[participant]) or 0)
        assert parts + results == pytest.approx(rate_bps, rel=0.01)  # pyright: ignore[reportUnknownMemberType]


@pytest.mark.parametrize("rates_bps", [(), (100 * MBIT, 100 * MBIT, 90 * MBIT)])
def test_lanes_of_equal_owners_are_not_limited(rates_bps: tuple[int, ...]) -> None:
    plan = ReducePlan(roster_in_regions(["eu"] * 3, rates_bps=rates_bps), 100, 1)
    assert plan.lane_rate_bps(0, 33) is None


def test_links_above_a_gigabit_count_only_if_the_charter_says_so() -> None:
    roster = roster_in_regions(["eu"] * 4, rates_bps=[10_000 * MBIT, 10_000 * MBIT, 1000 * MBIT, 1000 * MBIT])
    assert ReducePlan(roster, 64, 2).root.owned == dict.fromkeys(range(4), 16)
    assert ReducePlan(roster, 64, 2, fastest_bps=10_000 * MBIT).root.owned == {0: 32, 1: 32}
