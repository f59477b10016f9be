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
from tests.simulated.chaos.arbitrary.schedule import RESUMED_ROUNDS, STORMS
from tests.simulated.chaos.arbitrary.swarms import Swarm
from tests.simulated.chaos.schedules import ARBITRARY, play


@pytest.mark.parametrize("offset", (48, 50, 52, 53, 55))
def test_arbitrary_member_neither_forks_nor_stops_the_run(offset: int) -> None:
    outcome = play(ARBITRARY + offset)

    assert outcome.rounds >= STORMS * RESUMED_ROUNDS
    assert outcome.counts["faulty_peers"].total() > 0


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


def forks(seed: int) -> bool:
    try:
        play(seed)
    except AssertionError as error:
        return "fork: two values" in str(error) or "two records of round" in str(error)
    return False


@pytest.mark.parametrize("weakened", (without_locks, without_faults))
def test_some_schedule_forks_a_weakened_protocol(weakened: Callable[[], AbstractContextManager[None]]) -> None:
    # The first seed forks. The others are there because any change to the protocol's timing may end that.
    seeds = range(ARBITRARY + 79, ARBITRARY + 179)

    with weakened():
        assert any(forks(seed) for seed in seeds)
