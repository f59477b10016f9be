"""Plays a few schedules with an arbitrary member, and shows that they notice a protocol that can fork.

`make lab NAME=arbitrary` plays a thousand. Seeds are named by their offset from `ARBITRARY`.
"""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from unittest.mock import patch

import pytest

from swarm.charter.manifest import Charter
from swarm.net import wire
from swarm.round import acceptor
from tests.governing import change_charter
from tests.long import LAB
from tests.simulated.chaos.arbitrary import moods, schedule
from tests.simulated.chaos.arbitrary.schedule import RESUMED_ROUNDS, STORMS
from tests.simulated.chaos.arbitrary.swarms import Swarm
from tests.simulated.chaos.schedules import ARBITRARY, play

SILENT_OWNER_OFFSET = 261
"""A schedule with two regions, in which the faulty member stays connected and sends neither parts nor results."""


@pytest.mark.parametrize("offset", (48, 50, 52, 53, 55, SILENT_OWNER_OFFSET))
def test_arbitrary_member_neither_forks_nor_stops_the_run(offset: int) -> None:
    outcome = play(ARBITRARY + offset)

    assert outcome.rounds >= STORMS * RESUMED_ROUNDS
    assert outcome.counts["faulty_peers"].total() > 0


@pytest.mark.parametrize("offset", (42, pytest.param(17, marks=LAB)), ids=["one group", "two groups"])
def test_member_that_spoils_secure_sums_does_not_stop_the_run(offset: int) -> None:
    outcome = play(ARBITRARY + offset)

    assert outcome.counts["swarms"]["secure sums"]
    assert outcome.rounds >= STORMS * RESUMED_ROUNDS


@contextmanager
def without_locks() -> Generator[None]:
    """Make voters endorse any value, as if a quorum had endorsed it after their last vote."""
    real_endorse = acceptor.endorse

    def endorse(
        state: acceptor.AcceptorState, round_number: int, ballot: wire.Ballot, value: bytes, _: wire.Ballot | None
    ) -> acceptor.AcceptorState | None:
        return real_endorse(state, round_number, ballot, value, justified_in=ballot)

    with patch.object(acceptor, "endorse", endorse):
        yield


@contextmanager
def without_faults() -> Generator[None]:
    """Make runs vote by plain Paxos."""
    real_make_charter = Swarm.make_charter

    def make_charter(swarm: Swarm, seed: int) -> Charter:
        return change_charter(real_make_charter(swarm, seed), quorum={"faults": 0})

    with patch.object(Swarm, "make_charter", make_charter):
        yield


@contextmanager
def only_attacks_on_locks() -> Generator[None]:
    """Narrow the schedules to four members, interrupted votes, and a faulty leader that ignores locks.

    Few other schedules fork a weakened protocol, and any change to its timing changes which ones.
    """
    four_members = Swarm(("DE",) * 4, faulty_members=(0,), has_witness=False, is_secure=False, is_timed=False)
    with (
        patch.object(Swarm, "draw", return_value=four_members),
        patch.object(schedule, "_SHARE_OF_STORMS_ON_VOTES", 1.0),
        patch.object(moods, "_CHANCE_OF_COMMON_LIES", dict.fromkeys(moods.Lie, 0.0) | {moods.Lie.IGNORE_LOCKS: 1.0}),
        patch.object(moods.Mood, "rule_for", lambda *_: None),
    ):
        yield


def forks(seed: int) -> bool:
    try:
        play(seed)
    except AssertionError as error:
        return "fork: two values" in str(error) or "two records of round" in str(error)
    return False


@pytest.mark.parametrize("weakened", (without_locks, pytest.param(without_faults, marks=LAB)))
def test_some_schedule_forks_a_weakened_protocol(weakened: Callable[[], AbstractContextManager[None]]) -> None:
    with weakened(), only_attacks_on_locks():
        assert any(forks(ARBITRARY + offset) for offset in range(10))


def test_locks_withstand_the_same_attack() -> None:
    with only_attacks_on_locks():
        outcomes = (play(ARBITRARY + offset) for offset in range(10))

        assert any(outcome.counts["faulty_peers"]["locks ignored"] for outcome in outcomes)
