"""Tests of the adaptive outer schedule in real nodes: during its fade, under a quality floor, with a wrong leader."""

import asyncio
from itertools import pairwise

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm.chain.position import stored_end, walk_stored_chain
from swarm.charter.manifest import MIN_SHARE, QualityVotes, RateDecay
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.tokens import TokensOnRecord
from swarm.vector.outer import OuterStep
from tests.governing import make_amendment
from tests.long import LONG
from tests.simulated.chaos.invariants import check_bugs, check_replay
from tests.simulated.chaos.quality_votes import falling_loss, quality_charter, start_scoring_swarm
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import (
    MEMBER_KEYS,
    REGIONS,
    FakeTrainer,
    Simulation,
    make_charter,
    with_adaptive_outer_step,
    with_timed_rounds,
)

PLANNED_TOKENS = 240_000
"""120 rounds of two trainers."""


def step_of(sim: Simulation, number: int = 0) -> OuterStep:
    step = round_context(sim, number).head.step_settings
    assert step is not None
    return step


async def amend(sim: Simulation, **tables: dict[str, int]) -> None:
    ctx = round_context(sim, 0)
    epoch = ctx.head.rules.epoch
    await ctx.replica.store.save_document(f"{epoch}.json", make_amendment(ctx.run.rules, MEMBER_KEYS[:1], **tables))
    await wait_until(lambda: ctx.head.rules.epoch > epoch)


@LONG
def test_pauses_restarts_and_rollbacks_during_the_fade_cause_no_fork_or_loss_jump(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The trainers descend a quadratic with noise, at a rate that decays."""
    made = FakeTrainer.make_update
    losses = dict[int, float]()
    states = dict[tuple[int, int], object]()

    def state(head: Head) -> list[bytes]:
        return [vector_N[:].tobytes() for vector_N in head.vectors]

    def decayed(trainer: FakeTrainer, head: Head) -> Update:
        losses[head.round] = falling_loss(head.base_N[:])
        states[head.voter_set.term, head.round] = state(head), head.step_settings
        update = made(trainer, head)
        update.update_N[:] *= head.rules.lr_decay.share(
            head.round + 1, head.step_settings.tokens if head.step_settings else 0
        )
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", decayed)
    usual = with_timed_rounds(
        make_charter(1, ceiling_s=10.0, regions=REGIONS[:1], chunk_elements=2048), ROUND_S, is_guarded=True
    )

    async def main() -> None:
        sim = await start_timed_run(
            2, behind_nat={1, 2}, charter=with_adaptive_outer_step(usual, RateDecay(tokens=PLANNED_TOKENS))
        )
        server, sim.reseeds_restarted_trainers = round_context(sim, 0), True
        await run_more_rounds(sim, 99)
        paused = step_of(sim)
        before = state(server.head)
        assert paused.momentum > 0
        assert 0.5 < paused.fade < 0.9

        # A week without trainers, with a record in it.
        sim.kill(1)
        sim.kill(2)
        sim.skipped_s += 7 * 86_400
        await amend(sim, run={"expires": usual.run.expires + 1})
        await asyncio.sleep(10 * ROUND_S)
        assert sim.decided(0, server.head.round).value.is_empty
        assert (step_of(sim), state(server.head)) == (paused, before)

        # Two restarts and a newcomer.
        for number in (1, 2, 3):
            await sim.start(number, dialable=False)
        await run_more_rounds(sim, 5)
        assert counted_peers(sim, 0) == {1, 2, 3}
        assert {step_of(sim, number) for number in sim.peers} == {step_of(sim)}

        late = step_of(sim)
        restart = await roll_back(sim, server.head.round - 2, or_earlier=True)
        assert late.fade <= step_of(sim).fade < 1
        await wait_until(lambda: step_of(sim).fade < late.fade)
        assert states[min(key for key in states if key[0])] == states[0, restart.round], "momentum and fade go back"

        await amend(sim, lr_decay={"tokens": PLANNED_TOKENS + 40_000})
        await run_more_rounds(sim, 3)
        assert late.fade < step_of(sim).fade < 1

        await amend(sim, run={"final_rounds": 4})
        await sim.until_round(server.head.rules.last_round)
        assert step_of(sim).fade == MIN_SHARE
        assert all(state(round_context(sim, number).head) == state(server.head) for number in sim.peers)

        load = sim.peers[3].store.load_record
        assert stored_end(sim.run_info, load).step == step_of(sim)
        assert TokensOnRecord(sim.charter, load).at(server.head.round, server.head.record_digest) == step_of(sim).tokens
        await sim.finish()
        check_bugs(sim)
        check_replay(sim, [decided for _, decided in walk_stored_chain(sim.run_info, load)])

    with memoised():
        run_virtual(main())
    fading = [loss for number, loss in sorted(losses.items()) if number > 100]
    assert max(fading) < losses[90]
    assert all(after < 1.2 * before for before, after in pairwise(fading))


def test_a_quality_floor_does_not_reject_the_same_momentum_for_ever() -> None:
    """Momentum overshoots the bottom of the quadratic, and a rejection keeps it."""

    async def main() -> None:
        sim = await start_scoring_swarm(
            dict.fromkeys(range(4), falling_loss),
            with_adaptive_outer_step(quality_charter(4, QualityVotes(tolerance_percent=1.0))),
        )
        await sim.until_round(14)
        await finish_and_check(sim)
        rejected = [sim.decided(0, number).value.is_rejected for number in range(1, 15)]
        assert any(rejected)
        assert (True, True) not in pairwise(rejected)

    run_virtual(main())


def test_outer_step_chosen_by_the_leader_itself_is_not_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({}, with_adaptive_outer_step(make_charter(3)))
        await sim.until_round(2)
        leader = next(n for n, peer in sim.peers.items() if peer.id == round_context(sim, 0).replica.ballot(1).leader)
        honest = sorted(sim.peers.keys() - {leader})
        wrong = replace(step_of(sim), momentum=0.999)
        monkeypatch.setattr(round_context(sim, leader).replica, "step_for", lambda *_, **__: wrong)
        await sim.until_round(4, *honest)
        assert wrong not in [sim.decided(honest[0], number).value.step for number in (3, 4)]
        assert any("another outer step" in str(event) for event in sim.peers[honest[0]].event_log)
        await sim.finish()

    run_virtual(main())


def test_a_round_of_updates_can_carry_a_finish() -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({}, with_adaptive_outer_step(make_charter(3, members=1, regions=REGIONS[:1])))
        await sim.until_round(2)
        await amend(sim, run={"final_rounds": 4})
        value = sim.decided(0, round_context(sim, 0).head.rules.finish_from).value
        assert not any("another outer step" in str(event) for peer in sim.peers.values() for event in peer.event_log)
        assert not value.is_empty
        assert value.step.fade < 1
        await sim.finish()

    run_virtual(main())
