"""Tests that a flipped bit in a leader or a follower stops nobody: the machine is reported and repairs itself."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.storage.head import Head, Successor, compute_successor
from swarm.vector.outer import OuterStep
from tests.simulated.chaos.victims import victim
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    flip_bit,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
)
from tests.simulation import Simulation, make_charter, with_timed_rounds


def named(sim: Simulation) -> set[str]:
    return {fault.peer for peer in sim.peers.values() for fault in peer.events_of(events.HardwareFault)}


def miscompute(monkeypatch: pytest.MonkeyPatch, sim: Simulation, number: int, times: int) -> None:
    """Makes one peer's next outer steps come out wrong."""
    left = iter(range(times))

    async def faulty(
        run: Run, head: Head, results: Sequence[bytes], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        made = await compute_successor(run, head, results, peers, step)
        is_wrong = head is round_context(sim, number).head and next(left, None) is not None
        return replace(made, state_digest=bytes(32)) if is_wrong else made

    monkeypatch.setattr("swarm.round.replica.compute_successor", faulty)


@pytest.mark.parametrize("where", ["memory", "processor"])
@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize("voting", [1, 3])
def test_flipped_bit_is_reported_and_repaired(
    voting: int, leads: bool, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat={1, 2} if voting == 1 else ())
        assert len(voting_peers(sim, 0)) == voting
        number = victim(sim, leads=leads)
        flip_bit(sim, number) if where == "memory" else miscompute(monkeypatch, sim, number, 1)
        await sim.until_round(5, within_s=3 * ROUND_S)
        assert named(sim) == {sim.peers[number].id}
        assert [fault.is_repaired for fault in sim.peers[number].events_of(events.HardwareFault)] == [True]
        assert counted_peers(sim, 0, 4) | {number} >= counted_peers(sim, 0, 5) == {1, 2}
        await finish_and_check(sim)

    run_virtual(main())


def test_a_leader_that_is_always_wrong_stops_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = await start_timed_run(3)
        number = victim(sim, leads=True)
        miscompute(monkeypatch, sim, number, 10**6)
        others = sorted(sim.peers.keys() - {number})
        await run_more_rounds(sim, 4, *others)
        assert {fault.peer for fault in sim.peers[others[0]].events_of(events.HardwareFault)} == {sim.peers[number].id}
        await finish_and_check(sim)

    run_virtual(main())


def test_followers_compute_one_outer_step_in_parallel_with_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    began_s: dict[int, list[float]] = {}
    step_s = 1.0

    async def slowly(
        run: Run, head: Head, results: Sequence[bytes], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        began_s.setdefault(head.round, []).append(monotonic_s())
        await asyncio.sleep(step_s)
        return await compute_successor(run, head, results, peers, step)

    async def main() -> None:
        sim = Simulation(make_charter(3))
        for number in range(3):
            await sim.start(number)
        await sim.until_round(4)
        await finish_and_check(sim)

    monkeypatch.setattr("swarm.round.replica.compute_successor", slowly)
    run_virtual(main())
    for times_s in (began_s[1], began_s[2]):
        assert len(times_s) == 3, times_s
        assert max(times_s) - min(times_s) < step_s, times_s


def test_lone_peer_detects_its_own_miscomputed_outer_step(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(1), ROUND_S))
        await sim.start(0)
        await sim.until_round(1)
        miscompute(monkeypatch, sim, 0, 1)
        await run_more_rounds(sim, 2)
        assert named(sim) == {sim.peers[0].id}
        await finish_and_check(sim)

    run_virtual(main())


def test_a_leader_under_a_released_charter_repairs_its_memory_too() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3))
        for number in range(3):
            await sim.start(number)
        await sim.until_round(2)
        number = victim(sim, leads=True)
        flip_bit(sim, number)
        await run_more_rounds(sim, 2)
        assert named(sim) == {sim.peers[number].id}
        await finish_and_check(sim)

    run_virtual(main())


def test_one_faulty_follower_does_not_stop_a_sole_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(1), ROUND_S))
        for number in range(2):
            await sim.start(number)
        await sim.until_round(2)
        miscompute(monkeypatch, sim, 1, 10**6)
        await run_more_rounds(sim, 2, 0)
        await finish_and_check(sim)

    run_virtual(main())


def test_an_idle_server_with_a_flipped_bit_still_lets_a_newcomer_in() -> None:
    async def main() -> None:
        sim = await start_timed_run(1)
        sim.kill(1)
        flip_bit(sim, 0)
        await sim.start(2)
        await run_more_rounds(sim, 2)
        assert named(sim) == {sim.peers[0].id}
        await finish_and_check(sim)

    run_virtual(main())
