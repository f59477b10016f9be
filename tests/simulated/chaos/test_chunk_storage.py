"""Tests that a peer needs space only for its state and one fragment, and recovers from a full disk or a kill."""

import errno
import os

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.errors import StateError
from swarm.node.lifecycle.full_disk import _is_caused_by_full_disk
from swarm.round import round as rounds
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.vector import chunk_store
from swarm.vector.digest import state_digest
from tests.simulated.chaos.invariants import check_slots
from tests.simulated.chaos.strict_chunk_stores import StrictStores
from tests.simulated.swarm_helpers import (
    ROUND_S,
    finish_and_check,
    flip_bit,
    round_context,
    run_more_rounds,
    wait_until,
)
from tests.simulation import REGIONS, Simulation, make_charter, with_timed_rounds

CHUNKS = 8
FRAGMENTS = 4


async def swarm(placement: Placement) -> Simulation:
    """An auxiliary peer and two trainers, after every fragment had its round."""
    charter = with_timed_rounds(
        make_charter(1, elements=256 * CHUNKS, chunk_elements=256, regions=REGIONS[:1]), ROUND_S
    )
    sim = Simulation(replace(charter, training=replace(charter.training, fragments=FRAGMENTS)))
    sim.placement = placement
    for number in range(3):
        await sim.start(number, trains=number > 0)
    await sim.until_round(FRAGMENTS + 1)
    return sim


def stores(sim: Simulation, number: int) -> StrictStores:
    mount = sim.peers[number].mount
    assert mount is not None
    return mount.chunks


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES])
def test_peer_keeps_space_for_the_state_and_at_most_one_more_fragment(
    placement: Placement, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.sync.pinned_states.PINNED_S", ROUND_S)

    async def main() -> None:
        sim = await swarm(placement)
        flip_bit(sim, 0, round_context(sim, 0).run.fragments.of_round(sim.committed(0) + 2) * 256)
        sim.kill(2)
        await run_more_rounds(sim, FRAGMENTS)
        assert [fault.is_repaired for fault in sim.peers[0].events_of(events.HardwareFault)] == [True]
        await sim.start(2)
        await sim.start(3)
        await run_more_rounds(sim, 2)
        sim.kill(1)
        sim.kill(2)
        await run_more_rounds(sim, 4)
        for number in (0, 3):
            for store in stores(sim, number).of_state:
                assert store.slots.is_on_disk == (placement is IN_FILES)
                assert CHUNKS <= store.used_slots + store.spare_slots <= CHUNKS + CHUNKS // FRAGMENTS
        check_slots(sim)
        await finish_and_check(sim)

    run_virtual(main())


def test_successors_do_not_pile_up_and_a_released_one_is_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    adopt = rounds.adopt
    grown = list[int]()

    async def after_other_values(ctx, outcome) -> None:
        if (results := outcome.successor.results) is not None:
            used = ctx.replica.store.chunks.used_slots
            for _ in range(3):
                await ctx.replica.compute(results[::-1], outcome.successor.effective_peers, None)
            assert outcome.successor.is_released
            grown.append(ctx.replica.store.chunks.used_slots - used)
        await adopt(ctx, outcome)

    async def main() -> None:
        sim = await swarm(IN_MEMORY)
        assert grown
        assert max(grown) <= 0
        await finish_and_check(sim)

    monkeypatch.setattr("swarm.round.round.adopt", after_other_values)
    run_virtual(main())


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("fault", ["full disk", "kill"])
def test_peer_resumes_after_a_fault_in_the_middle_of_an_outer_step(
    fault: str, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        sim = await swarm(IN_FILES)
        ctx = round_context(sim, number)
        write_all = chunk_store.write_all
        writes = list[int]()
        files = {store.slots._fd for store in stores(sim, number).of_state}

        def write(fd: int, data: memoryview, offset: int) -> None:
            # The strict store's own writes are those of NaN.
            if fd in files and data[0:4] != b"\xff" * 4:
                writes.append(fd)
                if len(writes) == 3 and fault == "kill":
                    sim.kill(number)
                elif len(writes) >= 3 and fault == "full disk":
                    write_all(fd, data[: len(data) // 2], offset)
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            write_all(fd, data, offset)

        monkeypatch.setattr(chunk_store, "write_all", write)
        await wait_until(sim.peers[number].task.done)
        if fault == "full disk":
            error = sim.errors.pop()
            assert isinstance(error, StateError)
            assert _is_caused_by_full_disk(error)
            sim.kill(number)
        assert state_digest(sim.run_info.grid, ctx.head.base_N, ctx.head.outer_VN) == ctx.head.state_digest
        files.clear()
        await sim.start(number, trains=number > 0)
        await run_more_rounds(sim, 3)
        assert sim.peers[number].events_of(events.StateReady)[-1].source in ("disk", "replay")
        await finish_and_check(sim)

    run_virtual(main())
