"""Tests of roster formation: when a roster closes, which peer leads an attempt, and how long each wait lasts.

A ballot names an attempt and its leader. A witness is a voter without a model. A phase's deadline is the median of its
observed durations plus `mad_factor` times their median absolute deviation, which counts as at least a quarter of the
median.
"""

from collections.abc import Iterable
from statistics import median

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Deadlines
from swarm.identity.peer_id import PeerId
from swarm.round.attempts.forming import may_close
from swarm.round.timing.deadlines import AdaptiveDeadlines, Phase, deadline_s

RULE = Deadlines(floor_s=2.0, ceiling_s=60.0, mad_factor=6.0)
PEERS = [PeerId(name) for name in "abcdefg"]
PEER_SETS = st.frozensets(st.sampled_from(PEERS))
DURATIONS_S = st.floats(0.0, 1e6)


@given(joined=PEER_SETS, expected=PEER_SETS, has_quorum=st.booleans(), waited_s=DURATIONS_S, limit_s=DURATIONS_S)
def test_a_roster_closes_with_a_quorum_once_all_have_joined_or_the_time_is_up(
    joined: frozenset[PeerId],
    expected: frozenset[PeerId],
    has_quorum: bool,
    waited_s: float,
    limit_s: float,
) -> None:
    closes = may_close(joined=joined, has_quorum=has_quorum, expected=expected, waited_s=waited_s, limit_s=limit_s)

    if not has_quorum:
        assert not closes
    elif expected <= joined or waited_s >= limit_s:
        assert closes
    else:
        assert not closes


def make_voter_set(peers: Iterable[PeerId], undialable: Iterable[PeerId] = ()) -> VoterSet:
    return VoterSet(frozenset(peers), witnesses=frozenset({PeerId("witness")}), undialable=frozenset(undialable))


def leaders_by_attempt(voter_set: VoterSet, run_id: str = "run", round_number: int = 5) -> list[PeerId]:
    return [voter_set.ballot(run_id, round_number, attempt).leader for attempt in range(1, 60)]


def test_leadership_rotates_between_attempts_and_skips_witnesses() -> None:
    assert set(leaders_by_attempt(make_voter_set(PEERS))) == set(PEERS)


def test_order_of_leaders_depends_on_the_run_and_the_round_but_not_on_the_order_of_peers() -> None:
    leaders = leaders_by_attempt(make_voter_set(PEERS))

    assert leaders_by_attempt(make_voter_set(reversed(PEERS))) == leaders
    assert leaders_by_attempt(make_voter_set(PEERS), round_number=6) != leaders
    assert leaders_by_attempt(make_voter_set(PEERS), run_id="another run") != leaders


def test_dialable_peers_are_preferred_as_leaders() -> None:
    voter_set = make_voter_set(PEERS, undialable=PEERS[1:])

    assert set(leaders_by_attempt(voter_set, round_number=1)) == {PEERS[0]}


def test_undialable_peer_leads_if_there_is_no_other() -> None:
    voter_set = make_voter_set(PEERS[:2], undialable=PEERS[:2])

    assert voter_set.ballot("run", round_number=1, attempt=1).leader in PEERS[:2]


def test_ballots_order_by_attempt_first() -> None:
    ballots = [make_voter_set(PEERS).ballot("run", round_number=1, attempt=attempt) for attempt in range(1, 30)]

    assert ballots == sorted(ballots)


@given(observed_s=st.lists(st.floats(0.0, 1e4), min_size=1, max_size=40))
def test_a_deadline_is_median_plus_deviations_within_the_charters_bounds(observed_s: list[float]) -> None:
    median_s = median(observed_s)
    deviation_s = median(abs(duration_s - median_s) for duration_s in observed_s)
    unbounded_s = median_s + RULE.mad_factor * max(deviation_s, median_s / 4)

    assert deadline_s(observed_s, RULE) == min(max(unbounded_s, RULE.floor_s), RULE.ceiling_s)


def test_deadline_without_observations_is_the_guess_or_the_ceiling() -> None:
    assert deadline_s([], RULE) == RULE.ceiling_s
    assert deadline_s([], RULE, first_guess_s=5.0) == 5.0
    assert deadline_s([], RULE, first_guess_s=500.0) == RULE.ceiling_s


def test_phases_have_separate_deadlines_and_old_observations_fade() -> None:
    deadlines = AdaptiveDeadlines()

    for duration_s in [50.0] * 40 + [3.0] * 32:
        deadlines.observe(Phase.REDUCE, duration_s)

    assert deadlines.limit_s(Phase.REDUCE, attempt=1, rule=RULE) == 3.0 + RULE.mad_factor * 3.0 / 4
    assert deadlines.limit_s(Phase.JOIN, attempt=1, rule=RULE) == RULE.ceiling_s


def test_each_failed_attempt_waits_half_as_long_again_up_to_the_ceiling() -> None:
    deadlines = AdaptiveDeadlines()
    deadlines.observe(Phase.VOTE, seconds=1.0)
    first_limit_s = 1.0 + RULE.mad_factor / 4

    limits_s = [deadlines.limit_s(Phase.VOTE, attempt, RULE) for attempt in range(1, 12)]

    assert limits_s[:3] == [first_limit_s, first_limit_s * 1.5, first_limit_s * 1.5**2]
    assert limits_s == sorted(limits_s)
    assert limits_s[-1] == RULE.ceiling_s


@pytest.mark.parametrize("attempt", [1_000, 2_000, 2**40])
def test_hours_of_failed_attempts_still_have_a_deadline(attempt: int) -> None:
    assert AdaptiveDeadlines().limit_s(Phase.JOIN, attempt, RULE) == RULE.ceiling_s
