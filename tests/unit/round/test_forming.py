"""Tests of roster formation: when a roster closes, which peer leads an attempt, and how long each wait lasts."""

from statistics import median

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Deadlines
from swarm.identity.peer_id import PeerId
from swarm.round.deadlines import AdaptiveDeadlines, Phase, deadline_s
from swarm.round.forming import may_close

RULE = Deadlines(floor_s=2.0, ceiling_s=60.0, mad_factor=6.0)
NAMES = [PeerId(name) for name in "abcdefg"]
crowds = st.frozensets(st.sampled_from(NAMES))
seconds = st.floats(0.0, 1e6)


@given(joined=crowds, expected=crowds, has_quorum=st.booleans(), waited_s=seconds, limit_s=seconds)
def test_a_roster_never_closes_without_a_quorum(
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


def voter_set(*names: PeerId, undialable: frozenset[PeerId] = frozenset()) -> VoterSet:
    return VoterSet(frozenset(names), frozenset({PeerId("witness")}), undialable)


def test_leadership_rotates_between_attempts_and_skips_witnesses() -> None:
    leaders = [voter_set(*NAMES).ballot("run", 5, attempt).leader for attempt in range(1, 60)]
    assert set(leaders) == set(NAMES)
    assert [voter_set(*reversed(NAMES)).ballot("run", 5, attempt).leader for attempt in range(1, 60)] == leaders
    assert [voter_set(*NAMES).ballot("run", 6, attempt).leader for attempt in range(1, 60)] != leaders
    assert [voter_set(*NAMES).ballot("nur", 5, attempt).leader for attempt in range(1, 60)] != leaders


def test_dialable_peers_are_preferred_as_leaders() -> None:
    some = voter_set(*NAMES, undialable=frozenset(NAMES[1:]))
    assert {some.ballot("run", 1, attempt).leader for attempt in range(1, 40)} == {NAMES[0]}
    none = voter_set(*NAMES[:2], undialable=frozenset(NAMES[:2]))
    assert none.ballot("run", 1, 1).leader in NAMES[:2]


def test_ballots_order_by_attempt_first() -> None:
    ballots = [voter_set(*NAMES).ballot("run", 1, attempt) for attempt in range(1, 30)]
    assert ballots == sorted(ballots)


@given(observed=st.lists(st.floats(0.0, 1e4), min_size=1, max_size=40))
def test_a_deadline_is_median_plus_deviations_within_the_charters_bounds(observed: list[float]) -> None:
    limit = deadline_s(observed, RULE)
    middle = median(observed)
    deviation = median(abs(value - middle) for value in observed)
    wanted = middle + 6.0 * max(deviation, middle / 4)  # equal observations say little about the next
    assert limit == min(max(wanted, 2.0), 60.0)


def test_deadline_without_observations_is_the_guess_or_the_ceiling() -> None:
    assert deadline_s([], RULE) == 60.0
    assert deadline_s([], RULE, 5.0) == 5.0
    assert deadline_s([], RULE, 500.0) == 60.0


def test_phases_have_separate_deadlines_and_old_observations_fade() -> None:
    deadlines = AdaptiveDeadlines()
    for _ in range(40):
        deadlines.observe(Phase.REDUCE, 50.0)
    for _ in range(32):
        deadlines.observe(Phase.REDUCE, 3.0)
    assert deadlines.limit_s(Phase.REDUCE, 1, RULE) == 7.5
    assert deadlines.limit_s(Phase.JOIN, 1, RULE) == 60.0


def test_failed_attempts_wait_longer_up_to_the_ceiling() -> None:
    deadlines = AdaptiveDeadlines()
    deadlines.observe(Phase.VOTE, 1.0)
    limits = [deadlines.limit_s(Phase.VOTE, attempt, RULE) for attempt in range(1, 12)]
    assert limits[:3] == [2.5, 3.75, 5.625]
    assert limits == sorted(limits)
    assert limits[-1] == 60.0


@pytest.mark.parametrize("attempt", [1_000, 2_000, 2**40])
def test_hours_of_failed_attempts_still_have_a_deadline(attempt: int) -> None:
    assert AdaptiveDeadlines().limit_s(Phase.JOIN, attempt, RULE) == 60.0
