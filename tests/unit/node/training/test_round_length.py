"""When a round ends, if the charter sets a target of tokens for all peers together.

The round's length is planned from the peers' *paces* (tokens per second) in the last round. It ends earlier if half of
the voters announce that they are ready, or if the announced tokens exceed the target by a tenth.
"""

from statistics import median_low

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.round_length import (
    MAX_PACE_FACTOR,
    MAX_PLANNED_S,
    another_step_fits,
    is_round_over,
    planned_s,
    swarm_pace,
)

ROUND = 5
NOW_S = 1000.0
TARGET_TOKENS = 1000
VOTERS = {PeerId(name) for name in ("ada", "bo", "cy", "dee")}


@pytest.mark.parametrize(
    ("target_tokens", "paces", "seconds"),
    [
        pytest.param(0, [100.0], None, id="without a target, inner steps are counted"),
        pytest.param(1000, [], None, id="the first round"),
        pytest.param(1000, [0.0, 0.0], None, id="no pace is known"),
        (1000, [100.0], 10.0),
        (1000, [50.0, 50.0], 10.0),
        (1100, [100.0, 10.0], 10.0),
        pytest.param(1000, [100.0, 0.0], 10.0, id="an unknown pace counts for nothing"),
        pytest.param(10**12, [1.0], MAX_PLANNED_S, id="capped"),
    ],
)
def test_round_lasts_until_all_peers_together_reach_the_token_target(
    target_tokens: int, paces: list[float], seconds: float | None
) -> None:
    assert planned_s(target_tokens, paces) == seconds


@given(honest_paces=st.lists(st.floats(0.1, 1e6), min_size=2, max_size=20), false_pace=st.floats(1e7, 1e12))
def test_one_exaggerated_pace_shortens_a_round_by_a_bounded_factor(
    honest_paces: list[float], false_pace: float
) -> None:
    all_paces = [*honest_paces, false_pace]
    max_counted_pace = MAX_PACE_FACTOR * median_low(all_paces)
    rounding_margin = 1.001

    assert swarm_pace(all_paces) <= sum(honest_paces) + max_counted_pace * rounding_margin


def test_step_starts_only_if_it_overruns_the_plan_by_at_most_one_percent() -> None:
    assert another_step_fits(elapsed_s=9.0, step_s=1.0, planned_s=10.0)
    assert another_step_fits(elapsed_s=9.0, step_s=1.09, planned_s=10.0)
    assert not another_step_fits(elapsed_s=9.0, step_s=1.11, planned_s=10.0)


def announce(
    peer: str, phase: str, *, round_number: int = ROUND, tokens: int = 0, age_s: float = 0.0
) -> wire.Announcement:
    """Return the announcement of a peer that trains on 10 tokens a second."""
    return wire.Announcement(
        run_id="r",
        peer=PeerId(peer),
        region="eu",
        passport=b"",
        addresses=(),
        round=round_number,
        tokens=tokens,
        tokens_per_s=10.0,
        phase=phase,
        dialable=True,
        relays=(),
        at=NOW_S - age_s,
    )


ROUND_IS_OVER = {
    "half of the voters are ready": [announce("ada", "ready"), announce("bo", "ready")],
    "a newcomer's tokens count": [
        announce("ada", "training", tokens=560),
        announce("newcomer", "training", tokens=560),
    ],
    # Progress is extrapolated by at most five seconds, which add 50 tokens.
    "extrapolated": [announce("ada", "training", tokens=1060, age_s=5.0)],
    "extrapolated from long ago": [announce("ada", "training", tokens=1060, age_s=600.0)],
}
ROUND_CONTINUES = {
    "no announcements": [],
    "one voter is ready": [announce("ada", "ready")],
    "one is ready for an earlier round": [announce("ada", "ready"), announce("bo", "ready", round_number=ROUND - 1)],
    "a newcomer's readiness does not count": [announce("ada", "ready"), announce("newcomer", "ready")],
    "8 % over the target": [announce("ada", "training", tokens=540), announce("bo", "training", tokens=540)],
    "extrapolation is limited": [announce("ada", "training", tokens=1040, age_s=600.0)],
    "no extrapolation from the future": [announce("ada", "training", tokens=1090, age_s=-1000.0)],
}


def is_over(announcements: list[wire.Announcement], *, target_tokens: int) -> bool:
    by_peer = {announcement.peer: announcement for announcement in announcements}
    return is_round_over(target_tokens, ROUND, VOTERS, by_peer, NOW_S)


@pytest.mark.parametrize("announcements", ROUND_IS_OVER.values(), ids=ROUND_IS_OVER)
def test_announced_progress_ends_a_round_only_if_there_is_a_target(announcements: list[wire.Announcement]) -> None:
    assert is_over(announcements, target_tokens=TARGET_TOKENS)
    assert not is_over(announcements, target_tokens=0)


@pytest.mark.parametrize("announcements", ROUND_CONTINUES.values(), ids=ROUND_CONTINUES)
def test_too_little_progress_does_not_end_a_round(announcements: list[wire.Announcement]) -> None:
    assert not is_over(announcements, target_tokens=TARGET_TOKENS)
    assert not is_over(announcements, target_tokens=0)
