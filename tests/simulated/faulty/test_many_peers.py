"""Tests that extra peers give a member no power to inflate, stop or drown a secure sum."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from swarm.chain.voting import lies
from swarm.node.training.interface import Update
from swarm.reduce.secure import group_codes
from swarm.round.schemes.aggregation import Aggregator
from swarm.storage.head import Head
from tests.long import LONG
from tests.simulated.faulty.forgeries import shift_masked_codes
from tests.simulated.faulty.scenario import MEMBERS, SECURE, Scenario, running_scenario
from tests.simulated.swarm_helpers import ids_of, in_virtual_time
from tests.simulation import FakeTrainer

pytestmark = LONG

TOO_LONG = pytest.RaisesExc(AssertionError, match="a mean was too long")
SKIPS_THE_LENGTH_CHECK = pytest.mark.xfail(
    reason="the length check takes the median claim over peers instead of members", raises=TOO_LONG
)


async def add_peers(scenario: Scenario, member: int, count: int, *, dialable: bool) -> list[int]:
    """Start more peers with a member's passports, and return their numbers."""
    numbers = [member + MEMBERS * index for index in range(1, count + 1)]
    for number in numbers:
        await scenario.sim.start(number, dialable=dialable)
    return numbers


@pytest.mark.parametrize("claim_factor", [1, pytest.param(3, marks=SKIPS_THE_LENGTH_CHECK)])
@in_virtual_time
async def test_member_with_four_peers_cannot_inflate_the_mean(claim_factor: int) -> None:
    """All its peers claim this multiple of their tokens, and one of them shifts its masked bytes."""
    async with running_scenario(SECURE) as scenario:
        sim = scenario.sim
        own_peers = [scenario.faulty, *await add_peers(scenario, scenario.faulty, 3, dialable=True)]
        own_ids = ids_of(own_peers)

        def is_own_trainer(trainer: FakeTrainer, _head: Head) -> bool:
            return any(trainer is sim.trainers.get(number) for number in own_peers)

        def overclaim(honest: Callable[[FakeTrainer, Head], Update], trainer: FakeTrainer, head: Head) -> Update:
            update = honest(trainer, head)
            return replace(update, tokens=claim_factor * update.tokens)

        def is_own_aggregator(aggregator: Aggregator, *_: object) -> bool:
            return aggregator._peer.me in own_ids

        async def accept_any_length(*_: object) -> None:
            return None

        scenario.override(FakeTrainer, "make_update", is_own_trainer, overclaim)
        scenario.override(Aggregator, "check_length", is_own_aggregator, accept_any_length)
        await sim.until_round(sim.committed(0) + 3)
        shift_masked_codes(scenario, 40)
        outcome = await scenario.observe(rounds=6)

    assert outcome.growth < 3, f"a mean was too long: {outcome}"


@pytest.mark.xfail(
    reason="one member may have as many peers as a whole masking group",
    raises=pytest.RaisesExc(AssertionError, match="the sums have stopped"),
)
@in_virtual_time
async def test_member_with_all_its_permitted_peers_cannot_stop_the_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its peers are unmodified. The limits on a member and on a group are both divided by 8, to save minutes."""
    monkeypatch.setattr(group_codes, "MAX_GROUP_CONTRIBUTORS", group_codes.MAX_GROUP_CONTRIBUTORS // 8)
    monkeypatch.setattr(lies, "MAX_PEERS_PER_MEMBER", lies.MAX_PEERS_PER_MEMBER // 8)
    async with running_scenario(SECURE) as scenario:
        await add_peers(scenario, scenario.faulty, lies.MAX_PEERS_PER_MEMBER - 1, dialable=False)
        outcome = await scenario.observe(rounds=4, limit_s=50)

    assert outcome.rounds >= 4, f"the sums have stopped: {outcome}"


@pytest.mark.xfail(reason="each peer of a large group has few levels, and rounds in large steps", raises=TOO_LONG)
@in_virtual_time
async def test_honest_member_with_29_peers_does_not_drown_the_mean_in_noise() -> None:
    """The true mean is about half as long as an update."""
    async with running_scenario(SECURE) as scenario:
        await add_peers(scenario, member=1, count=28, dialable=False)
        outcome = await scenario.observe(rounds=3)

    assert outcome.growth < 1, f"a mean was too long: {outcome}"
