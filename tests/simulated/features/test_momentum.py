"""Tests of the adaptive outer schedule in real nodes: during its fade, with quality votes, and with a wrong leader.

Under this schedule, each record states the settings of its outer step, such as the momentum, which all peers compute
and verify. As the learning rate decays towards the end of a run, the setting `fade` falls from 1 to `MIN_SHARE`.
"""

import asyncio
from dataclasses import dataclass
from itertools import pairwise

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.chain.position import stored_end, walk_stored_chain
from swarm.charter.manifest import MIN_SHARE, QualityVotes, RateDecay
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.tokens import TokensOnRecord
from swarm.vector.outer import OuterStep
from tests.charters import consortium_charter, open_charter
from tests.governing import change_charter, make_amendment
from tests.long import LONG
from tests.simulated.chaos.invariants import check_bugs, check_replay
from tests.simulated.chaos.quality_votes import falling_loss, start_scoring_swarm
from tests.simulated.features.helpers import ONE_CHUNK, SHORT_ROUND_S, number_of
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
from tests.simulation import MEMBER_KEYS, FakeTrainer, Simulation

PLANNED_TOKENS = 240_000
"""120 rounds of two trainers."""
CHUNK_ELEMENTS = 4096
"""Holds the whole model, which is large enough for its loss to be smooth."""


def step_settings(sim: Simulation, number: int = 0) -> OuterStep:
    """Return the settings of a peer's last outer step."""
    settings = round_context(sim, number).head.step_settings
    assert settings is not None
    return settings


async def amend(sim: Simulation, **tables: dict[str, int]) -> None:
    """Give peer 0 an amendment of the charter, and wait until a record has brought it into force."""
    ctx = round_context(sim, 0)
    epoch = ctx.head.rules.epoch
    await ctx.replica.store.save_document(f"{epoch}.json", make_amendment(ctx.run.rules, MEMBER_KEYS[:1], **tables))
    await wait_until(lambda: ctx.head.rules.epoch > epoch)


@dataclass
class State:
    """A copy of all that the next outer step depends on."""

    vectors: list[bytes]
    settings: OuterStep | None


def copy_state(head: Head) -> State:
    return State([vector[:].tobytes() for vector in head.vectors], head.step_settings)


@LONG
def test_pauses_restarts_and_rollbacks_during_the_fade_cause_no_fork_or_loss_jump(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The trainers descend a quadratic with noise, at a rate that decays."""
    make_full_update = FakeTrainer.make_update
    loss_by_round = dict[int, float]()
    states_before_rollback = dict[int, State]()
    states_after_rollback = dict[int, State]()
    last_round_of = dict[FakeTrainer, int]()

    def make_decayed_update(trainer: FakeTrainer, head: Head) -> Update:
        loss_by_round[head.round] = falling_loss(head.base_N[:])
        has_gone_back = head.round < last_round_of.get(trainer, 0)
        last_round_of[trainer] = head.round
        states = states_after_rollback if has_gone_back else states_before_rollback
        states.setdefault(head.round, copy_state(head))

        update = make_full_update(trainer, head)
        tokens = head.step_settings.tokens if head.step_settings else 0
        update.update_N[:] *= head.rules.lr_decay.share(head.round + 1, tokens)
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", make_decayed_update)
    charter = open_charter(round_s=SHORT_ROUND_S, ceiling_s=10.0, chunk_elements=CHUNK_ELEMENTS)
    charter = change_charter(charter, lr_decay=RateDecay(tokens=PLANNED_TOKENS))

    async def main() -> None:
        sim = await start_timed_run(trainers=2, behind_nat={1, 2}, charter=charter)
        sim.reseeds_restarted_trainers = True
        server = round_context(sim, 0)
        await run_more_rounds(sim, 99)
        before_pause = copy_state(server.head)
        assert step_settings(sim).momentum > 0
        assert 0.5 < step_settings(sim).fade < 0.9

        # A week without trainers changes nothing, even if an amendment causes an empty round.
        sim.kill(1)
        sim.kill(2)
        sim.skipped_s += 7 * 86_400
        await amend(sim, run={"expires": charter.run.expires + 1})
        await asyncio.sleep(10 * ROUND_S)
        assert sim.decided(0, server.head.round).value.is_empty
        assert copy_state(server.head) == before_pause

        # Two restarted trainers and a newcomer arrive at the same settings.
        for number in (1, 2, 3):
            await sim.start(number, dialable=False)
        await run_more_rounds(sim, 5)
        assert counted_peers(sim, 0) == {1, 2, 3}
        assert {step_settings(sim, number) for number in sim.peers} == {step_settings(sim)}

        # A rollback takes the momentum and the fade back too.
        fade_before_rollback = step_settings(sim).fade
        restart = await roll_back(sim, server.head.round - 2, or_earlier=True)
        assert fade_before_rollback <= step_settings(sim).fade < 1
        await wait_until(lambda: step_settings(sim).fade < fade_before_rollback)
        assert states_after_rollback[min(states_after_rollback)] == states_before_rollback[restart.round]

        # A longer plan raises the fade again.
        await amend(sim, lr_decay={"tokens": PLANNED_TOKENS + 40_000})
        await run_more_rounds(sim, 3)
        assert fade_before_rollback < step_settings(sim).fade < 1

        # An early finish completes the fade.
        await amend(sim, run={"final_rounds": 4})
        await sim.until_round(server.head.rules.last_round)
        assert step_settings(sim).fade == MIN_SHARE
        for number in sim.peers:
            assert copy_state(round_context(sim, number).head) == copy_state(server.head)

        # The newcomer's records alone give the same settings and state.
        load_record = sim.peers[3].store.load_record
        assert stored_end(sim.run_info, load_record).step == step_settings(sim)
        recorded_tokens = TokensOnRecord(sim.charter, load_record).at(server.head.round, server.head.record_digest)
        assert recorded_tokens == step_settings(sim).tokens
        await sim.finish()
        check_bugs(sim)
        check_replay(sim, [decided for _, decided in walk_stored_chain(sim.run_info, load_record)])

    run_virtual(main())

    late_losses = [loss for round_number, loss in sorted(loss_by_round.items()) if round_number > 100]
    assert max(late_losses) < loss_by_round[90]
    assert all(after < 1.2 * before for before, after in pairwise(late_losses))


def test_quality_votes_do_not_reject_the_same_momentum_for_ever() -> None:
    """Momentum overshoots the bottom of the quadratic, so voters reject the worse model. The next round must differ."""

    async def main() -> None:
        charter = replace(
            consortium_charter(4, chunk_elements=CHUNK_ELEMENTS), quality=QualityVotes(tolerance_percent=1.0)
        )
        sim = await start_scoring_swarm(dict.fromkeys(range(4), falling_loss), charter)

        await sim.until_round(14)
        await finish_and_check(sim)

        rejected_rounds = {number for number in range(1, 15) if sim.decided(0, number).value.is_rejected}
        assert rejected_rounds
        assert not any(number + 1 in rejected_rounds for number in rejected_rounds)

    run_virtual(main())


def has_refused_outer_step(sim: Simulation, number: int) -> bool:
    return any("another outer step" in str(event) for event in sim.peers[number].event_log)


def test_outer_step_chosen_by_the_leader_itself_is_not_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = await start_scoring_swarm({}, consortium_charter(genesis=3, elements=ONE_CHUNK))
        await sim.until_round(2)
        next_leader = number_of(sim, round_context(sim, 0).replica.ballot(1).leader)
        honest = sorted(sim.peers.keys() - {next_leader})
        wrong_settings = replace(step_settings(sim), momentum=0.999)

        monkeypatch.setattr(round_context(sim, next_leader).replica, "step_for", lambda *_, **__: wrong_settings)
        await sim.until_round(4, *honest)

        for round_number in (3, 4):
            assert sim.decided(honest[0], round_number).value.step != wrong_settings
        assert has_refused_outer_step(sim, honest[0])
        await sim.finish()

    run_virtual(main())


def test_round_that_carries_an_order_to_finish_also_has_updates_and_begins_the_fade() -> None:
    async def main() -> None:
        charter = change_charter(consortium_charter(genesis=3, elements=ONE_CHUNK), governance={"amend_threshold": 1})
        sim = await start_scoring_swarm({}, charter)
        await sim.until_round(2)

        await amend(sim, run={"final_rounds": 4})

        value = sim.decided(0, round_context(sim, 0).head.rules.finish_from).value
        assert not any(has_refused_outer_step(sim, number) for number in sim.peers)
        assert not value.is_empty
        assert value.step.fade < 1
        await sim.finish()

    run_virtual(main())
