"""The vectors that a node shares with its trainer: the Shared Base and the update.

Both processes see the same values, whether the *placement* puts them in memory or in a file. A base takes one *slot*
for each chunk, and its slots are reused once the trainer has *released* it. The update holds one fragment of the model.
"""

import asyncio
import os
from pathlib import Path
from typing import BinaryIO

import numpy as np
import pytest

from swarm.errors import StateError
from swarm.node.training.messages import Base, Release, Released
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.storage.placement import Placement
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector
from tests.async_tests import in_real_time
from tests.unit.node.training.trainer_link import HEAD, open_trainer_link

PARAMETERS = 1_000_000
FRAGMENT_COUNT = 4
FRAGMENTS = Fragments(Grid(PARAMETERS, chunk_elements=50_000), count=FRAGMENT_COUNT)
BASE_N = np.linspace(-1, 1, PARAMETERS, dtype=np.float32)
UPDATE_F = BASE_N[: PARAMETERS // FRAGMENT_COUNT]

# These sizes are bytes per parameter of the whole model. An update is float32 in memory, but bfloat16 in a file.
BASE_BYTES = 4
UPDATE_BYTES_IN_MEMORY = 4 / FRAGMENT_COUNT
UPDATE_BYTES_IN_A_FILE = 2 / FRAGMENT_COUNT
BFLOAT16_PRECISION = 2**-8


def measure_bytes_per_parameter(file: BinaryIO) -> float:
    return os.fstat(file.fileno()).st_blocks * 512 / PARAMETERS


@pytest.mark.parametrize(
    ("placement", "bytes_in_memory", "bytes_in_file"),
    [
        (Placement(), BASE_BYTES + UPDATE_BYTES_IN_MEMORY, 0),
        (Placement(state="files"), UPDATE_BYTES_IN_MEMORY, BASE_BYTES),
        (Placement(state="files", update="files"), 0, BASE_BYTES + UPDATE_BYTES_IN_A_FILE),
    ],
)
def test_bases_and_update_are_stored_where_the_placement_specifies(
    tmp_path: Path, placement: Placement, bytes_in_memory: float, bytes_in_file: float
) -> None:
    tolerance = BFLOAT16_PRECISION if placement.update == "files" else 0
    with open(make_shared_fd(), "rb") as memory, (tmp_path / "file").open("w+b") as file:
        nodes_vectors = SharedVectors.lay_out(memory.fileno(), FRAGMENTS, placement, file.fileno(), tmp_path)
        trainers_vectors = SharedVectors(memory.fileno(), file.fileno())

        base = StoredVector.of(nodes_vectors.grid, BASE_N, nodes_vectors.bases)
        trainers_vectors.update_F[:] = UPDATE_F

        assert np.array_equal(trainers_vectors.base(base.version.table)[:], BASE_N)
        assert np.allclose(nodes_vectors.update_F[:], UPDATE_F, rtol=tolerance, atol=0)
        assert measure_bytes_per_parameter(memory) == pytest.approx(bytes_in_memory, abs=0.05)
        assert measure_bytes_per_parameter(file) == pytest.approx(bytes_in_file, abs=0.05)


def test_file_placement_without_a_file_raises_an_error_naming_the_folder(tmp_path: Path) -> None:
    with open(make_shared_fd(), "rb") as memory, pytest.raises(StateError, match=str(tmp_path)):
        SharedVectors.lay_out(memory.fileno(), FRAGMENTS, Placement(state="files"), file_fd=-1, folder=tmp_path)


@in_real_time
async def test_a_trainer_that_makes_no_step_holds_only_the_newest_base() -> None:
    async with open_trainer_link() as link:
        for _ in range(5):
            link.node.begin(HEAD)
            releasing = asyncio.create_task(link.node.release())
            assert isinstance(await link.receive(), Base)
            assert await link.receive() == Release()
            link.trainer.send(Released())
            await releasing

            assert link.shared.bases.used_slots == link.shared.grid.chunks


@in_real_time
async def test_pause_just_before_a_new_base_keeps_the_trainers_previous_base() -> None:
    """A peer that falls behind pauses its trainer at any time, and then writes the missed rounds into free slots."""
    async with open_trainer_link() as link:
        link.node.begin(HEAD)
        previous_base = await link.receive()
        assert isinstance(previous_base, Base)

        # The trainer confirms the pause only after the new base was sent. It needs the old one to carry its steps over.
        link.node.pause()
        link.node.begin(HEAD, keeps_steps=True)
        assert await link.receive() == Release()
        assert isinstance(await link.receive(), Base)
        link.trainer.send(Released())
        await link.reports.get()

        other_weights_N = np.ones(HEAD.base_N.size, np.float32)
        with StoredVector.of(link.shared.grid, other_weights_N, link.shared.bases):
            assert np.array_equal(link.read_base(previous_base.table), HEAD.base_N[:])
