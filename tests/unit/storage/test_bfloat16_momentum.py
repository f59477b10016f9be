"""Tests that bfloat16 momentum takes two bytes a parameter wherever a state is held, stored or sent."""

import asyncio
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file

from benchmarks.home.charters import founded_charter
from benchmarks.home.scale import Scale
from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import AdamW, Charter, Nesterov, Outer
from swarm.charter.needs import check_needs, with_needs
from swarm.charter.sizes import state_bytes
from swarm.errors import CharterError, StateError
from swarm.net import wire
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.head import matches_checksums
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.storage.resume import read_initial_weights, resume
from swarm.storage.store import DiskStore
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore
from swarm.vector.bfloat16 import from_bfloat16
from swarm.vector.digest import chunk_bytes, state_digest
from tests.simulated.chaos import invariants
from tests.simulated.features.helpers import assert_all_follow_restart, start_auxiliary
from tests.simulated.steering import roll_back
from tests.simulation import Simulation, initial_weights, make_charter, with_timed_rounds
from tests.unit.chain.samples import make_chain, save_round

ELEMENTS = 701
"""Odd, so that the last chunk of the momentum ends within a word."""
HALVED = Nesterov(lr=1.0, state_dtype="bfloat16", schedule="adaptive")


def charter_of(genesis: int) -> Charter:
    run = Run(replace(make_charter(genesis, elements=ELEMENTS, chunk_elements=256, ceiling_s=10.0), outer=HALVED))
    digest = state_digest(run.grid, initial_weights(ELEMENTS), run.outer_optimizer.zero_state(ELEMENTS)).hex()
    return with_needs(replace(run.charter, model=replace(run.charter.model, state_digest=digest)))


RUN = Run(charter_of(3))
FIRST, SECOND = make_chain(RUN, 2)


@pytest.mark.parametrize(
    ("outer", "size_bytes"), [(HALVED, 6), (replace(HALVED, momentum=0.0), 4), (Nesterov(), 8), (AdamW(), 12)]
)
def test_plans_and_simulations_count_the_bytes_of_a_state(outer: Outer, size_bytes: int) -> None:
    scale = Scale(replace(founded_charter(10**9, 20.0), outer=outer), peers=8)
    assert (state_bytes(outer), scale.real.state_bytes) == (size_bytes, size_bytes * 10**9)
    grid = scale.run.grid
    frames = [
        wire.encode(wire.StateChunk(0, bytes(each.itemsize * grid.length(0))))
        for each in scale.run.outer_optimizer.dtypes
    ]
    sent_bytes = grid.chunks * sum(scale.real_size(b"StateChunk", len(frame))[0] for frame in frames)
    assert sent_bytes == pytest.approx(size_bytes * 1e9, rel=1e-3)


def test_the_charter_names_the_release_that_it_needs() -> None:
    with pytest.raises(CharterError, match=r'add needs = "0\.10"'):
        check_needs(replace(RUN.charter, needs="0.9"))


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES])
def test_a_restart_replays_from_a_snapshot_that_torch_can_read(tmp_path: Path, placement: Placement) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path, chunks=ChunkStores(placement, tmp_path))
        await save_round(store, FIRST)
        await save_round(store, SECOND, snapshot=False)
        head = await resume(RUN, store, pytest.fail)
        assert head is not None
        assert head.state_digest == SECOND.after.state_digest
        assert [each.version.store.slots.slot_bytes for each in head.vectors] == [4 * 256, 2 * 256]
        assert await matches_checksums(RUN, head, range(3))
        head.outer_VN[0].chunk(2)[-1] ^= 1
        assert not await matches_checksums(RUN, head, range(3))

    asyncio.run(main())
    (m_N,) = (each for each in load_file(tmp_path / "snapshots" / "000000001").values() if each.dtype == torch.bfloat16)
    assert m_N.any()
    assert m_N.tolist() == from_bfloat16(FIRST.after.outer_VN[0][:]).tolist()


def test_a_download_survives_its_process_follows_a_round_and_becomes_the_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path)
        target = Target(1, FIRST.after.state_digest)
        for index in (4, 0, 5, 2, 3, 1):
            partials = DownloadStore(RUN, tmp_path / "download", pytest.fail)
            piece_n = FIRST.after.vectors[index // 3].chunk(index % 3)
            await partials.keep(await partials.open(target), index, chunk_bytes(piece_n))
        decided = FIRST.after.position.verify(RUN, SECOND.record)
        await partials.step(await partials.open(target), decided, dict(enumerate(SECOND.results)))
        (file,) = (path.stat() for path in (tmp_path / "download").iterdir())
        base_N, m_N = await partials.finish(store)
        assert state_digest(RUN.grid, base_N, [m_N]) == SECOND.after.state_digest
        assert (tmp_path / "snapshots" / "000000002").stat().st_ino == file.st_ino
        assert file.st_size < 6 * ELEMENTS + 256

    asyncio.run(main())


def test_bfloat16_file_is_refused_as_initial_weights(tmp_path: Path) -> None:
    save_file({"base": torch.ones(ELEMENTS, dtype=torch.bfloat16)}, tmp_path / "zero")
    with pytest.raises(StateError, match="no vector of float32"):
        read_initial_weights(tmp_path / "zero")


def test_newcomer_and_rollback_reach_the_same_state_as_all_peers() -> None:
    async def main() -> None:
        sim = Simulation(with_timed_rounds(charter_of(1)))
        await start_auxiliary(sim)
        await sim.start(1)
        await sim.until_round(4)
        newcomer = await sim.start(2)
        await sim.until_round(8)
        last = newcomer.events_of(events.StateProgress)[-1]
        assert last.bytes_received == last.bytes_total == 6 * ELEMENTS
        await assert_all_follow_restart(sim, await roll_back(sim, 3))
        invariants.check_bugs(sim)
        invariants.check_replay(sim, invariants.check_records(sim))

    run_virtual(main())
