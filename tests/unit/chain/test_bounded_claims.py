"""Tests that under `weights.bounded_claims` a claim of tokens gains a capped weight, and nothing else."""

from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest

from benchmarks.home import charters as home_charters
from peers.cli.run.set_ import SetOptions, amend_charter
from peers.founding.hyperparameters import DAY_S
from peers.founding.options import RunOptions
from swarm.chain.effort import RoundEffort
from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.token_limit import max_round_tokens
from swarm.charter.manifest import Charter
from swarm.charter.member_cap import member_cap_percent
from swarm.charter.rules import OPEN_MEMBER, check_charter
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.round_length import planned_s
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.reduce.length_guard import max_length_ratio
from swarm.storage.tokens import count_tokens
from tests.charters import founded_charter, shrink_charter
from tests.governing import change_charter
from tests.unit.reduce.guarded_sums import CODEC, LENGTH, random_part

CHARTER = founded_charter("plain", parameters=10**9, round_s=None)
UNBOUNDED_CHARTER = change_charter(CHARTER, weights={"bounded_claims": False, "round_tokens": 0})
OPEN_CHARTER = founded_charter("open", parameters=10**9, round_s=None)
RUN = Run(CHARTER)
STEP_TOKENS = CHARTER.training.batch_size * CHARTER.training.sequence_length
HUGE = 10**12


def first_share(tokens: Sequence[int]) -> Fraction:
    """Return the first member's share of the weight, if each claim is that of a different member."""
    weights = RUN.weights(tokens, "abcd"[: len(tokens)])
    return Fraction(weights[0], sum(weights))


# --- weights ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("tokens", "share"),
    [
        pytest.param([HUGE, 100, 100, 100], Fraction(34, 100), id="all four train"),
        pytest.param([HUGE, 100, 100], Fraction(34, 100), id="one is absent"),
        pytest.param([HUGE, 100], Fraction(1, 2), id="only two have updates"),
        pytest.param([HUGE, 100, 0], Fraction(1, 2), id="the third update is empty"),
    ],
)
def test_a_huge_claim_gains_the_cap_or_an_equal_share(tokens: list[int], share: Fraction) -> None:
    assert first_share(tokens) == share


def test_a_member_alone_cannot_make_up_a_mean() -> None:
    with pytest.raises(ValueError, match="cannot each keep"):
        first_share([HUGE])


@pytest.mark.parametrize(("members", "faults"), [(4, 0), (4, 1), (7, 2), (10, 3), (16, 5), (100, 1)])
def test_the_faulty_members_stay_well_under_half_and_all_can_keep_the_cap(members: int, faults: int) -> None:
    cap_percent = member_cap_percent(members, faults)

    assert faults * cap_percent <= 36
    assert (members - 1) * cap_percent >= 100


def test_two_members_have_no_cap_and_secure_sums_keep_that_of_a_half() -> None:
    assert member_cap_percent(2, faults=0) == 100
    assert founded_charter("secure").weights.cap_percent == 50


def test_a_run_that_adopts_a_tolerated_fault_gets_the_lower_cap() -> None:
    old = change_charter(UNBOUNDED_CHARTER, weights={"cap_percent": 50}, quorum={"faults": 0})

    assert amend_charter(old, SetOptions(faults=1)).weights.cap_percent == 34


# --- lengths ----------------------------------------------------------------------------------------------------------


def test_a_larger_weight_permits_a_longer_update_only_without_bounded_claims() -> None:
    assert max_length_ratio(False, weight=16, median_weight=1, round_weight=19) == 8
    assert max_length_ratio(True, weight=16, median_weight=1, round_weight=19) == 2


@pytest.mark.parametrize("liars", [1, 10])
def test_many_identities_share_one_allowance_for_overlong_updates(liars: int) -> None:
    peers = 50
    bad_n = random_part(seed=999)
    guarded_sum = GuardedSum(CODEC, Judge(), peers, LENGTH, bounds_claims=True)
    honest_parts = [random_part(seed) for seed in range(peers - liars)]
    for index, part_n in enumerate([*honest_parts, *[100 * bad_n] * liars]):
        guarded_sum.add_part(PeerId(f"p{index}"), CODEC.encode(part_n), weight=1)

    shift_n = guarded_sum.merge(has_statistics=True).values_n - sum(honest_parts) / peers

    # Each counts with twice the median length, and all together move the mean by a further quarter at most.
    assert 2 * liars / peers < np.linalg.norm(shift_n) < 2 * liars / peers + 0.2501


def test_a_claim_does_not_widen_the_limits_on_updates_and_means() -> None:
    def limits(run: Run, claim: int) -> tuple[float, float]:
        participants = tuple(
            Participant(PeerId(member), member, "", contributes=True, dialable=True, tokens=100 * STEP_TOKENS)
            for member in "abcd"
        )
        participants = (replace(participants[0], tokens=claim), *participants[1:])
        roster = Roster(1, wire.Ballot(1, PeerId("a")), participants, weights=(1, 1, 1, 1))
        mean_limits = MeanLimits(run.of_round(1), roster, Lengths())
        return mean_limits.max_update_rms(0), mean_limits.max_rms(0, roster.update_bitmap)

    unbounded = Run(UNBOUNDED_CHARTER)
    assert limits(unbounded, HUGE) > limits(unbounded, 100 * STEP_TOKENS)
    assert limits(RUN, HUGE) == limits(RUN, 100 * STEP_TOKENS)


def credible_steps(charter: Charter, claims: Sequence[tuple[str, int]]) -> int:
    """Return how many steps the limits allow for the first peer's update, given each peer's member and steps."""
    run = Run(charter).of_round(1)
    participants = tuple(
        Participant(PeerId(f"p{index}"), member, "", contributes=True, dialable=True, tokens=steps * STEP_TOKENS)
        for index, (member, steps) in enumerate(claims)
    )
    weights = run.weights([entry.tokens for entry in participants], [entry.member for entry in participants])
    roster = Roster(1, wire.Ballot(1, PeerId("p0")), participants, weights=weights)
    effort = RoundEffort(run, roster, min_reach=0.0, earlier_tokens=0)
    return round(effort.reach_of_update(0) / effort.reach_of(STEP_TOKENS))


@pytest.mark.parametrize(
    ("steps", "credible"),
    [
        pytest.param([40, 1], 40, id="a GPU beside a laptop"),
        pytest.param([HUGE, 1], 64, id="an absurd claim"),
        pytest.param([HUGE, 40, 1, 1], 40, id="an absurd claim beside a GPU and two laptops"),
        pytest.param([HUGE, 1, 1], 1, id="no tie"),
        pytest.param([HUGE, HUGE, 1], HUGE, id="a majority of keys needs no tie"),
    ],
)
def test_weight_breaks_a_tie_for_the_median_claim(steps: list[int], credible: int) -> None:
    assert credible_steps(OPEN_CHARTER, [(OPEN_MEMBER, count) for count in steps]) == credible


@pytest.mark.parametrize("cap_percent", [34, 50])
@pytest.mark.parametrize("peers", [1, 2, 5])
@pytest.mark.parametrize("others", [[3], [3, 0], [3, 3], [3, 3, 0], [3, 3, 3]], ids=str)
def test_a_member_with_a_cap_never_wins_a_tie(cap_percent: int, peers: int, others: list[int]) -> None:
    charter = change_charter(CHARTER, weights={"cap_percent": cap_percent})

    assert credible_steps(charter, [("a", HUGE)] * peers + list(zip("bcd", others, strict=False))) == 3


def test_a_run_that_admits_peers_of_0_11_keeps_the_lower_claim_of_a_tie() -> None:
    charter = change_charter(OPEN_CHARTER, governance={"ordered_log": False}, needs="0.11")

    assert credible_steps(charter, [(OPEN_MEMBER, 40), (OPEN_MEMBER, 1)]) == 1


# --- the other peers' training ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("peers", [1, 20])
def test_a_member_does_not_change_the_others_scaling_with_any_number_of_peers(peers: int) -> None:
    tokens = [STEP_TOKENS] * 3 + [HUGE] * peers
    votes = RUN.median_votes(["a", "b", "c"] + ["d"] * peers)

    assert Run(UNBOUNDED_CHARTER).reference_tokens(tokens, votes) == HUGE
    assert RUN.update_scale(STEP_TOKENS, RUN.reference_tokens(tokens, votes)) == 1


def test_a_slow_member_among_faster_ones_still_scales_its_updates_up() -> None:
    tokens = [STEP_TOKENS] + [4 * STEP_TOKENS] * 3

    assert RUN.update_scale(STEP_TOKENS, RUN.reference_tokens(tokens, RUN.median_votes("abcd"))) == 2


def test_a_claimed_pace_does_not_shorten_a_round_that_is_due_after_tokens() -> None:
    assert planned_s(4000, [100.0, 100.0, 100.0, 1e9], bounds_claims=True) == planned_s(4000, [100.0] * 4)


# --- the schedule -----------------------------------------------------------------------------------------------------


def test_a_round_counts_in_full_up_to_four_times_its_plan() -> None:
    planned = OPEN_CHARTER.weights.round_tokens

    assert count_tokens(OPEN_CHARTER, [planned] * 3) == 3 * planned
    assert count_tokens(OPEN_CHARTER, [planned] * 400) == 4 * planned


def test_the_plan_of_a_round_agrees_with_that_of_the_run() -> None:
    rounds = RunOptions.valid_days * DAY_S / CHARTER.training.round_seconds  # the expiry adds spare days

    assert CHARTER.weights.round_tokens * rounds == pytest.approx(CHARTER.lr_decay.tokens, rel=0.01)


def test_the_charters_of_benchmarks_plan_their_rounds_although_they_have_no_config() -> None:
    charter = home_charters.founded_charter(parameters=10**9, link_mbit=20.0)

    assert charter.weights.round_tokens == OPEN_CHARTER.weights.round_tokens


def test_without_a_plan_for_a_round_the_schedule_lasts_a_hundred_rounds() -> None:
    charter = change_charter(OPEN_CHARTER, weights={"round_tokens": 0}, lr_decay={"tokens": 10**9})

    assert count_tokens(charter, [HUGE] * 400) == 10**7


def test_a_run_of_one_member_without_volunteers_has_no_limit() -> None:
    assert max_round_tokens(change_charter(OPEN_CHARTER, admission={"kind": "member"})) is None


def test_the_plan_of_a_round_can_be_set_and_follows_the_length_of_rounds() -> None:
    longer = amend_charter(CHARTER, SetOptions(round_seconds=2 * CHARTER.training.round_seconds))

    assert longer.weights.round_tokens == 2 * CHARTER.weights.round_tokens
    assert amend_charter(CHARTER, SetOptions(round_tokens=7)).weights.round_tokens == 7


def test_a_plan_for_a_round_is_refused_without_bounded_claims() -> None:
    with pytest.raises(CharterError, match="Add --faults"):
        amend_charter(UNBOUNDED_CHARTER, SetOptions(round_tokens=7))
    with pytest.raises(CharterError, match="bounded_claims"):
        check_charter(change_charter(shrink_charter(founded_charter("plain")), weights={"bounded_claims": False}))
