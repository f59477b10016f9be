"""Tests that bfloat16 momentum takes two bytes a parameter wherever a state is held, stored or sent.

The state consists of the Shared Base, in float32, and the outer optimizer's vectors, here only its momentum.
"""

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
from tests.charters import open_charter
from tests.legacy_charters import legacy_charter
from tests.simulated.chaos import invariants
from tests.simulated.features.helpers import assert_all_follow_restart, start_auxiliary
from tests.simulated.steering import roll_back
from tests.simulation import Simulation, with_initial_state_digest
from tests.unit.chain.samples import make_chain, save_round

ELEMENTS = 701
"""Odd, so that the momentum's size is no multiple of four bytes."""
CHUNK_ELEMENTS = 256
BFLOAT16_NESTEROV = Nesterov(lr=1.0, state_dtype="bfloat16", schedule="adaptive")
STATE_BYTES = (4 + 2) * ELEMENTS


def with_bfloat16_momentum(charter: Charter) -> Charter:
    return with_needs(with_initial_state_digest(replace(charter, outer=BFLOAT16_NESTEROV)))


RUN = Run(with_bfloat16_momentum(legacy_charter(3, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS)))
ROUND_1, ROUND_2 = make_chain(RUN, rounds=2)


@pytest.mark.parametrize(
    ("outer", "bytes_per_parameter"),
    [
        pytest.param(BFLOAT16_NESTEROV, 4 + 2, id="bfloat16 momentum"),
        pytest.param(replace(BFLOAT16_NESTEROV, momentum=0.0), 4, id="no momentum"),
        pytest.param(Nesterov(), 4 + 4, id="float32 momentum"),
        pytest.param(AdamW(), 4 + 4 + 4, id="two float32 moments"),
    ],
)
def test_plans_and_simulations_count_the_bytes_of_a_state(outer: Outer, bytes_per_parameter: int) -> None:
    """`Scale` simulates a large run with a small one, and charges each message the size that it would really have."""
    parameters = 10**9
    scale = Scale(replace(founded_charter(parameters, link_mbit=20.0), outer=outer), peers=8)

    assert state_bytes(outer) == bytes_per_parameter
    assert scale.real.state_bytes == bytes_per_parameter * parameters

    grid = scale.run.grid
    charged_bytes = 0
    for dtype in scale.run.outer_optimizer.dtypes:
        message = wire.encode(wire.StateChunk(index=0, data=bytes(dtype.itemsize * grid.length(0))))
        charged_bytes += grid.chunks * scale.real_size(b"StateChunk", len(message))[0]
    assert charged_bytes == pytest.approx(bytes_per_parameter * parameters, rel=1e-3)


def test_the_charter_names_the_release_that_it_needs() -> None:
    with pytest.raises(CharterError, match=r'add needs = "0\.10"'):
        check_needs(replace(RUN.charter, needs="0.9"))


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["in memory", "in files"])
def test_a_restart_replays_from_a_snapshot_that_torch_can_read(tmp_path: Path, placement: Placement) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path, chunks=ChunkStores(placement, tmp_path))
        await save_round(store, ROUND_1)
        await save_round(store, ROUND_2, snapshot=False)

        head = await resume(RUN, store, report=pytest.fail)

        assert head is not None
        assert head.state_digest == ROUND_2.after.state_digest
        bytes_per_chunk = [vector.version.store.slots.slot_bytes for vector in head.vectors]
        assert bytes_per_chunk == [4 * CHUNK_ELEMENTS, 2 * CHUNK_ELEMENTS]

        # The checksums cover the momentum up to its very last element.
        all_chunks = range(RUN.grid.chunks)
        assert await matches_checksums(RUN, head, all_chunks)
        head.outer_VN[0].chunk(all_chunks[-1])[-1] ^= 1
        assert not await matches_checksums(RUN, head, all_chunks)

    asyncio.run(main())

    tensors = load_file(tmp_path / "snapshots" / "000000001").values()
    (momentum,) = [tensor for tensor in tensors if tensor.dtype == torch.bfloat16]
    assert momentum.any()
    assert momentum.tolist() == from_bfloat16(ROUND_1.after.outer_VN[0][:]).tolist()


def test_a_download_survives_its_process_follows_a_round_and_becomes_the_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        folder = tmp_path / "download"
        target = Target(round=1, state_digest=ROUND_1.after.state_digest)

        # Each of the six pieces arrives in a new process, in no particular order.
        for piece in (4, 0, 5, 2, 3, 1):
            downloads = DownloadStore(RUN, folder, notify=pytest.fail)
            vector, chunk = divmod(piece, RUN.grid.chunks)
            data = chunk_bytes(ROUND_1.after.vectors[vector].chunk(chunk))
            await downloads.keep(await downloads.open(target), piece, data)

        decided = ROUND_1.after.position.verify(RUN, ROUND_2.record)
        await downloads.step(await downloads.open(target), decided, dict(enumerate(ROUND_2.results)))
        (download_file,) = [path.stat() for path in folder.iterdir()]
        base_N, momentum_N = await downloads.finish(DiskStore(tmp_path))

        assert state_digest(RUN.grid, base_N, [momentum_N]) == ROUND_2.after.state_digest
        assert (tmp_path / "snapshots" / "000000002").stat().st_ino == download_file.st_ino
        assert download_file.st_size < STATE_BYTES + 256  # the rest is the header

    asyncio.run(main())


def test_bfloat16_file_is_refused_as_initial_weights(tmp_path: Path) -> None:
    save_file({"base": torch.ones(ELEMENTS, dtype=torch.bfloat16)}, tmp_path / "weights")

    with pytest.raises(StateError, match="no vector of float32"):
        read_initial_weights(tmp_path / "weights")


def test_newcomer_and_rollback_reach_the_same_state_as_all_peers() -> None:
    async def main() -> None:
        charter = open_charter(elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, ceiling_s=10.0)
        sim = Simulation(with_bfloat16_momentum(charter))
        await start_auxiliary(sim)
        await sim.start(1)
        await sim.until_round(4)

        newcomer = await sim.start(2)
        await sim.until_round(8)
        progress = newcomer.events_of(events.StateProgress)[-1]
        assert progress.bytes_received == progress.bytes_total == STATE_BYTES

        restart = await roll_back(sim, 3)
        await assert_all_follow_restart(sim, restart)
        invariants.check_bugs(sim)
        invariants.check_replay(sim, invariants.check_records(sim))

    run_virtual(main())
