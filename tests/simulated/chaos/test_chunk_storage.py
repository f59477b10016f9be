"""Tests that a peer needs space only for its state and one fragment, and recovers from a full disk or a kill.

A peer keeps its state in copy-on-write chunk stores, in which a *slot* is the space for one chunk. Each round changes
one *fragment* of the model, so the head and its *successor* (the state after the outer step) share all other slots.
"""

import errno
import os

import pytest

from swarm import events
from swarm.errors import StateError
from swarm.node.lifecycle.full_disk import _is_caused_by_full_disk
from swarm.round import round as rounds
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.vector import chunk_store
from swarm.vector.digest import state_digest
from tests.charters import open_charter
from tests.governing import change_charter
from tests.long import lab_after
from tests.simulated.chaos.invariants import check_slots
from tests.simulated.chaos.strict_chunk_stores import StrictStore
from tests.simulated.swarm_helpers import (
    ROUND_S,
    finish_and_check,
    flip_bit,
    in_virtual_time,
    round_context,
    run_more_rounds,
    wait_until,
)
from tests.simulation import Simulation

CHUNKS = 8
CHUNK_ELEMENTS = 256
FRAGMENTS = 4
SERVER = 0
TRAINER = 1


async def start_fragmented_run(placement: Placement) -> Simulation:
    """Start a server and two trainers, and wait until every fragment has had its round."""
    charter = open_charter(round_s=ROUND_S, elements=CHUNKS * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS)
    sim = Simulation(change_charter(charter, training={"fragments": FRAGMENTS}))
    sim.placement = placement
    for number in range(3):
        await sim.start(number, trains=number != SERVER)
    await sim.until_round(FRAGMENTS + 1)
    return sim


def state_stores(sim: Simulation, number: int) -> list[StrictStore]:
    """Return a peer's stores for the base and the outer optimizer's vectors."""
    mount = sim.peers[number].mount
    assert mount is not None
    return mount.chunks.of_state


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["in memory", "in files"])
@in_virtual_time
async def test_peer_keeps_space_for_the_state_and_at_most_one_more_fragment(
    placement: Placement, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.sync.pinned_states.PINNED_S", ROUND_S)  # a state served to others is soon released
    sim = await start_fragmented_run(placement)

    # The server needs extra space to repair a flipped bit. Fragment n begins with chunk n.
    later_fragment = round_context(sim, SERVER).run.fragments.of_round(sim.committed(SERVER) + 2)
    flip_bit(sim, SERVER, element=later_fragment * CHUNK_ELEMENTS)
    sim.kill(2)
    await run_more_rounds(sim, FRAGMENTS)
    (fault,) = sim.peers[SERVER].events_of(events.HardwareFault)
    assert fault.is_repaired

    # It also needs extra space while peer 2 catches up and a newcomer downloads the state.
    newcomer = 3
    await sim.start(2)
    await sim.start(newcomer)
    await run_more_rounds(sim, 2)
    sim.kill(1)
    sim.kill(2)
    await run_more_rounds(sim, 4)

    # All that space has been given back.
    for store in state_stores(sim, SERVER) + state_stores(sim, newcomer):
        assert store.slots.is_on_disk == (placement is IN_FILES)
        assert CHUNKS <= store.used_slots + store.spare_slots <= CHUNKS + CHUNKS // FRAGMENTS
    check_slots(sim)
    await finish_and_check(sim)


@in_virtual_time
async def test_successors_do_not_pile_up_and_a_released_one_is_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    real_adopt = rounds.adopt
    added_slots = list[int]()

    async def compute_other_successors_and_adopt(ctx, outcome) -> None:
        """Compute three wrong successors, as failed attempts would, just before the committed one is adopted."""
        successor = outcome.successor
        if successor.results is not None:
            other_results = successor.results[::-1]
            slots_before = ctx.replica.store.chunks.used_slots
            for _ in range(3):
                await ctx.replica.compute(ctx.replica.run, other_results, successor.effective_peers, None)
            assert successor.is_released
            added_slots.append(ctx.replica.store.chunks.used_slots - slots_before)
        await real_adopt(ctx, outcome)

    monkeypatch.setattr(rounds, "adopt", compute_other_successors_and_adopt)

    sim = await start_fragmented_run(IN_MEMORY)

    assert added_slots
    assert max(added_slots) <= 0
    await finish_and_check(sim)


@pytest.mark.parametrize(
    ("fault", "number"),
    lab_after(2, [("full disk", TRAINER), ("kill", SERVER), ("full disk", SERVER), ("kill", TRAINER)]),
)
@in_virtual_time
async def test_peer_resumes_after_a_fault_in_the_middle_of_an_outer_step(
    fault: str, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = await start_fragmented_run(IN_FILES)
    ctx = round_context(sim, number)
    state_files = {store.slots._fd for store in state_stores(sim, number)}
    real_write_all = chunk_store.write_all
    writes = 0

    def fail_at_third_chunk(fd: int, data: memoryview, offset: int) -> None:
        nonlocal writes
        is_overwriting_freed_slot = data[0:4] == b"\xff" * 4  # only the tests' strict stores do that
        if fd in state_files and not is_overwriting_freed_slot:
            writes += 1
            if fault == "kill" and writes == 3:
                sim.kill(number)
            elif fault == "full disk" and writes >= 3:
                real_write_all(fd, data[: len(data) // 2], offset)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real_write_all(fd, data, offset)

    # The fault ends the peer, but leaves its head intact.
    monkeypatch.setattr(chunk_store, "write_all", fail_at_third_chunk)
    await wait_until(sim.peers[number].task.done)
    if fault == "full disk":
        error = sim.errors.pop()
        assert isinstance(error, StateError)
        assert _is_caused_by_full_disk(error)
        sim.kill(number)
    assert state_digest(sim.run_info.grid, ctx.head.base_N, ctx.head.outer_VN) == ctx.head.state_digest

    # Without the fault, it resumes from its own disk instead of downloading the state.
    monkeypatch.setattr(chunk_store, "write_all", real_write_all)
    await sim.start(number, trains=number != SERVER)
    await run_more_rounds(sim, 3)
    assert sim.peers[number].events_of(events.StateReady)[-1].source in ("disk", "replay")
    await finish_and_check(sim)
