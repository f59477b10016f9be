"""Tests how long a round of inner steps waits for a trainer that has begun them later than the others."""

import asyncio

import pytest

from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.attempts.followers import Followers
from swarm.round.timing.deadlines import HEADROOM
from swarm.round.timing.due import AfterSteps
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.swarm_helpers import in_virtual_time

ROUND = 3
TRAINING_S = 100
SLOWEST_BPS = 1600
"""The charter's slowest link, which takes about 15 s for the vector."""


class ThreeTrainers:
    """A round in which two trainers begin at once and finish after `TRAINING_S`, whereas the third never finishes."""

    def __init__(self) -> None:
        self.run = Run(change_charter(consortium_charter(3), deadlines={"slowest_bps": SLOWEST_BPS}))
        self._announced: dict[PeerId, wire.Announcement] = {}
        self._rule = AfterSteps(self.run, lambda: self._announced, Followers())
        self._rule.begin(self.run, VoterSet.genesis(self.run), ROUND, last_roster=None, roster_s=None)

    async def extra_wait_s(self, delay_s: int) -> int:
        """Return how long the round waits after the two have finished, if the third begins `delay_s` after them."""
        *punctual, late = self.run.charter.genesis.peers
        for second in range(2 * TRAINING_S):
            for peer in punctual:
                self._announce(peer, ROUND, "training" if second < TRAINING_S else "ready", second)
            if second < delay_s:
                self._announce(late, ROUND - 1, "ready", second)
            else:
                self._announce(late, ROUND, "training", second)

            self._rule.note_announcements()
            if not self._rule.needs_training(dead=frozenset()):
                return second - TRAINING_S
            await asyncio.sleep(1)
        pytest.fail("the round never stops waiting")

    def _announce(self, peer: PeerId, round_number: int, phase: str, at_s: float) -> None:
        self._announced[peer] = wire.Announcement(
            run_id=self.run.id,
            peer=peer,
            region="eu",
            passport=b"",
            addresses=(),
            dialable=True,
            relays=(),
            round=round_number,
            tokens=0,
            tokens_per_s=0.0,
            phase=phase,
            at=at_s,
        )


@pytest.mark.parametrize("delay_s", [0, 20])
@in_virtual_time
async def test_trainer_gets_back_just_the_time_by_which_it_began_late(delay_s: int) -> None:
    assert await ThreeTrainers().extra_wait_s(delay_s) == delay_s


@pytest.mark.parametrize("delay_s", [TRAINING_S // 2, 10 * TRAINING_S], ids=["begins_very_late", "never_begins"])
@in_virtual_time
async def test_delay_counts_only_as_far_as_the_slowest_link_explains_it(delay_s: int) -> None:
    trainers = ThreeTrainers()

    waited_s = await trainers.extra_wait_s(delay_s)

    assert waited_s == pytest.approx(HEADROOM * trainers.run.vector_transfer_s, abs=1)
