"""Tests that a peer without a vote keeps rounds off its disk, and that neither a crash nor a promotion suffers from it.

Peer 0 is the run's server. It votes alone until a second dialable peer makes a committee of three possible.
"""

import asyncio

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.storage import write_budget
from swarm.storage.resume import resume
from tests.governing import change_charter
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.helpers import SHORT_ROUND_S, small_public_charter
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    flip_bit,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import UPDATE_TOKENS, SimPeer, Simulation

CHARTER = small_public_charter(chunks=2)
STATE_BYTES = Run(CHARTER).state_bytes


@pytest.fixture(autouse=True)
def deferred_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the state as large for the budget as that of a billion parameters is."""
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", 3 * STATE_BYTES)
    monkeypatch.setattr(Simulation, "may_defer_writes", True)


async def start_with_a_non_voter() -> tuple[Simulation, SimPeer]:
    sim = await start_timed_run(trainers=1, behind_nat=[1], rounds=3, charter=CHARTER)
    return sim, sim.peers[1]


async def round_on_disk(sim: Simulation, peer: SimPeer) -> int | None:
    """Return the round at which the peer would start again without any other peer."""
    head = await resume(sim.run_info, peer.store, pytest.fail)
    if head is None:
        return None
    with head:
        return head.round


def test_a_non_voter_writes_only_records_and_holds_the_newest_results() -> None:
    async def main() -> None:
        sim, volunteer = await start_with_a_non_voter()
        assert volunteer.engine is not None
        assert volunteer.engine.ctx is not None
        archive = volunteer.engine.ctx.replica.archive

        are_held: list[bool] = []
        for number in range(1, sim.committed(1) + 1):
            decided = archive.committed(number)
            assert decided is not None
            assert volunteer.store.map_results(number, decided.digest) is None
            are_held.append(archive.result(decided.value, decided.digest, chunk=0) is not None)

        assert are_held == [False, True, True]
        assert not volunteer.store.snapshots()
        assert volunteer.store.load_residual(offset=0, length=1) is None
        assert await round_on_disk(sim, sim.peers[0]) == sim.committed(0)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_non_voter_still_writes_checkpoints_within_the_reduced_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    interval_rounds = 9
    checkpoints_a_day = write_budget.DAY_S / ((interval_rounds - 0.5) * SHORT_ROUND_S)
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", 8 * STATE_BYTES * checkpoints_a_day)

    async def main() -> None:
        sim, volunteer = await start_with_a_non_voter()
        await wait_until(lambda: len(volunteer.events_of(events.CheckpointSaved)) == 2)

        newest, previous = volunteer.store.snapshots()[:2]
        assert newest - previous == interval_rounds
        await finish_and_check(sim)

    run_virtual(main())


def test_a_non_voter_saves_the_model_when_the_run_begins_to_rest() -> None:
    async def main() -> None:
        charter = change_charter(CHARTER, run={"rests_after_plan": True}, lr_decay={"tokens": 5 * UPDATE_TOKENS})
        sim = await start_timed_run(trainers=1, behind_nat=[1], rounds=1, charter=charter)
        volunteer = sim.peers[1]
        await wait_until(lambda: volunteer.events_of(events.RestBegan))
        rest_round = sim.committed(1)
        await asyncio.sleep(1)
        sim.kill(1)

        assert await round_on_disk(sim, volunteer) == rest_round
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize(("rounds_before_crash", "source"), [(2, "replay"), (12, "download")])
def test_a_stop_saves_the_state_and_a_crash_is_made_up_for_by_others(rounds_before_crash: int, source: str) -> None:
    async def main() -> None:
        sim, volunteer = await start_with_a_non_voter()
        await say_goodbye(sim, 1)
        stop_round = sim.committed(1)
        assert await round_on_disk(sim, volunteer) == stop_round
        assert volunteer.store.load_residual(offset=0, length=1)

        await sim.start(1, dialable=False)
        await run_more_rounds(sim, rounds_before_crash)
        sim.kill(1)
        assert await round_on_disk(sim, volunteer) == stop_round
        assert volunteer.store.load_residual(offset=0, length=1) is None, "its steps must not count again"

        await sim.start(1, dialable=False)
        await run_more_rounds(sim, 2)
        assert volunteer.events_of(events.StateReady)[-1].source == source
        assert 1 in counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_new_voter_with_a_slow_disk_has_its_state_there_before_it_votes() -> None:
    async def main() -> None:
        sim, volunteer = await start_with_a_non_voter()
        assert volunteer.mount is not None
        volunteer.mount.bytes_per_s = STATE_BYTES / (4.5 * SHORT_ROUND_S)
        assert volunteer.engine is not None
        ctx = volunteer.engine.ctx
        assert ctx is not None

        await sim.start(2)
        await wait_until(lambda: ctx.is_voter, every_s=0.01)
        promotion_round = ctx.head.round
        sim.kill(0)  # From now on, no round commits without the new voter.
        await sim.until_round(promotion_round + 1, 2)
        sim.kill(1)

        saved_round = await round_on_disk(sim, volunteer)
        assert saved_round is not None
        assert saved_round >= promotion_round
        await finish_and_check(sim)

    run_virtual(main())


def test_new_voters_continue_from_their_disks_after_a_power_cut_that_the_server_does_not_survive() -> None:
    async def main() -> None:
        sim, _ = await start_with_a_non_voter()
        await sim.start(2)
        await run_more_rounds(sim, 3)

        for number in (0, 1, 2):
            sim.kill(number)
        await sim.start(1, dialable=False)
        await sim.start(2)
        await run_more_rounds(sim, 3)

        assert 1 in counted_peers(sim, 2)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_peer_whose_checkpoint_is_refused_cannot_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object) -> None:
        await asyncio.sleep(0)
        raise StateError("No space left on device")

    async def main() -> None:
        sim, volunteer = await start_with_a_non_voter()
        assert volunteer.engine is not None
        monkeypatch.setattr(volunteer.mount, "save_snapshot", refuse)

        with pytest.raises(StateError, match="could not be saved: No space left"):
            await volunteer.engine.checkpoints.prepare_to_vote(volunteer.engine.head)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_non_voter_repairs_a_flipped_bit_from_a_voter() -> None:
    async def main() -> None:
        sim, volunteer = await start_with_a_non_voter()

        flip_bit(sim, 1)
        await run_more_rounds(sim, 3)

        (fault,) = volunteer.events_of(events.HardwareFault)
        assert fault.is_repaired
        assert 1 in counted_peers(sim, 0)
        await finish_and_check(sim)

    run_virtual(main())
