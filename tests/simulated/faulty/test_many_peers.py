"""Tests that extra peers give a member no power to inflate, stop or drown a secure sum."""

import math
from collections.abc import Callable
from dataclasses import replace
from string import ascii_lowercase

import numpy as np
import pytest

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.voting import lies
from swarm.identity.peer_id import PeerId
from swarm.node.training.interface import Update
from swarm.node.training.update_states import OTHERS_TURN
from swarm.reduce.secure import group_codes
from swarm.round.schemes.aggregation import Aggregator
from swarm.storage.head import Head
from swarm.storage.tokens import TokensOnRecord
from tests.long import LONG, lab_after
from tests.simulated.faulty.forgeries import shift_masked_codes
from tests.simulated.faulty.scenario import MEMBERS, SECURE, UPDATE_COSINE, UPDATE_RMS, Scenario, running_scenario
from tests.simulated.swarm_helpers import ids_of, in_virtual_time, swarm_events
from tests.simulation import FakeTrainer

pytestmark = LONG


async def add_peers(scenario: Scenario, member: int, count: int, *, dialable: bool) -> list[int]:
    """Start more peers with a member's passports, and return their numbers."""
    numbers = [member + MEMBERS * index for index in range(1, count + 1)]
    for number in numbers:
        await scenario.sim.start(number, dialable=dialable)
    return numbers


@pytest.mark.parametrize("claim_factor", [1, 3])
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


@pytest.mark.parametrize("divisor", lab_after(1, [8, 1]))
@in_virtual_time
async def test_member_with_all_its_permitted_peers_cannot_stop_the_sums(
    divisor: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its peers are unmodified. The limits on a member and on a group are both divided, to save minutes."""
    monkeypatch.setattr(group_codes, "MAX_GROUP_CONTRIBUTORS", group_codes.MAX_GROUP_CONTRIBUTORS // divisor)
    monkeypatch.setattr(lies, "MAX_PEERS_PER_MEMBER", lies.MAX_PEERS_PER_MEMBER // divisor)
    async with running_scenario(SECURE) as scenario:
        await add_peers(scenario, scenario.faulty, lies.MAX_PEERS_PER_MEMBER - 1, dialable=False)
        outcome = await scenario.observe(rounds=4, limit_s=50)

    assert outcome.rounds >= 4, f"the sums have stopped: {outcome}"


@in_virtual_time
async def test_honest_member_with_29_peers_does_not_drown_the_mean_in_noise() -> None:
    """The true mean is about half as long as an update."""
    async with running_scenario(SECURE) as scenario:
        await add_peers(scenario, member=1, count=28, dialable=False)
        outcome = await scenario.observe(rounds=3)

    assert outcome.growth < 1, f"a mean was too long: {outcome}"


def counted_peers_of(decided: Decided, member: int) -> set[PeerId]:
    """Return a member's peers whose updates a record counts."""
    participants = [decided.roster.participants[index] for index in decided.counted]
    return {entry.peer for entry in participants if entry.member == ascii_lowercase[member]}


def noise_variance(scenario: Scenario) -> float:
    """Return how far the last mean is from the direction that all updates share, relative to one update's noise."""
    signal_N = UPDATE_RMS * math.sqrt(UPDATE_COSINE) * scenario.direction_N
    noise_N = scenario.committed_means()[-1] - signal_N
    return float(np.mean(noise_N**2)) / (UPDATE_RMS**2 * (1 - UPDATE_COSINE))


@in_virtual_time
async def test_further_peers_of_each_member_make_the_mean_less_noisy() -> None:
    fitting_ranges = {"initial_rms": UPDATE_RMS, "floor_rms": UPDATE_RMS / 10}
    async with running_scenario(replace(SECURE, tables={"aggregation": fitting_ranges})) as scenario:
        await scenario.observe(rounds=1)
        with_one_peer_each = noise_variance(scenario)

        for member in range(MEMBERS):
            await add_peers(scenario, member, count=1, dialable=True)
        await scenario.observe(rounds=3)

        assert with_one_peer_each == pytest.approx(1 / MEMBERS, rel=0.15)
        assert noise_variance(scenario) == pytest.approx(1 / (2 * MEMBERS), rel=0.15)
        assert min(scenario.records()[-1].effective_peers) == pytest.approx(2 * MEMBERS)


@in_virtual_time
async def test_surplus_peers_take_turns_and_one_moves_up_when_another_fails() -> None:
    async with running_scenario(replace(SECURE, tables={"aggregation": {"peers_per_member": 2}})) as scenario:
        sim = scenario.sim
        added = await add_peers(scenario, member=1, count=2, dialable=True)
        await scenario.observe(rounds=5)

        turns = [counted_peers_of(decided, member=1) for decided in scenario.records()[-3:]]
        assert [len(turn) for turn in turns] == [2, 2, 2]
        assert set.union(*turns) == ids_of([1, *added])
        assert not set.intersection(*turns)
        reports = swarm_events(sim, events.UpdateLate, added)
        assert any(event.reason == OTHERS_TURN and not event.kept for event in reports)
        last = scenario.records()[-1]
        on_record = TokensOnRecord(sim.charter, sim.peers[0].store.load_record).of_round(last.value.round)
        assert on_record == sum(last.roster.participants[index].tokens for index in last.counted)

        sim.kill(added[0])
        await sim.until_round(sim.committed(0) + 3, 0)
        for decided in scenario.records()[-2:]:
            assert counted_peers_of(decided, member=1) == ids_of([1, added[1]])
        sim.check()
