"""Vectors shared by node and trainer: both see the same values in memory or in files, and old bases are freed."""

import asyncio
import os
import socket
from pathlib import Path

import numpy as np
import pytest

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import NodeEnd, TrainerEnd
from swarm.node.training.messages import Base, Release, Released
from swarm.node.training.shared_vectors import SharedVectors
from swarm.storage.placement import Placement
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector
from tests.unit.chain.samples import initial_head, small_charter

FRAGMENTS = Fragments(Grid(1_000_000, 50_000), 4)
BASE_N = np.linspace(-1, 1, 1_000_000, dtype=np.float32)


@pytest.mark.parametrize(
    ("placement", "in_memory", "in_file"),
    [(Placement(), 5, 0), (Placement(state="files"), 1, 4), (Placement(state="files", update="files"), 0, 4.5)],
)
def test_bases_and_update_are_stored_where_the_placement_specifies(
    tmp_path: Path, placement: Placement, in_memory: float, in_file: float
) -> None:
    """The sizes are in bytes per parameter. An update in a file takes two bytes for each element of a fragment."""
    with open(make_shared_fd(), "rb") as memory, (tmp_path / "file").open("w+b") as file:
        node = SharedVectors.lay_out(memory.fileno(), FRAGMENTS, placement, file.fileno(), tmp_path)
        trainer = SharedVectors(memory.fileno(), file.fileno())
        base = StoredVector.of(node.grid, BASE_N, node.bases)
        trainer.update_F[:] = update_F = BASE_N[:250_000]
        assert np.array_equal(trainer.base(base.version.table)[:], BASE_N)
        assert np.allclose(node.update_F[:], update_F, rtol=2**-8 if placement.update == "files" else 0, atol=0)
        taken = [os.fstat(each.fileno()).st_blocks * 512 / BASE_N.size for each in (memory, file)]
    assert taken == pytest.approx([in_memory, in_file], abs=0.05)


def test_file_placement_without_a_file_raises_an_error_naming_the_folder(tmp_path: Path) -> None:
    with open(make_shared_fd(), "rb") as memory, pytest.raises(StateError, match=str(tmp_path)):
        SharedVectors.lay_out(memory.fileno(), FRAGMENTS, Placement(state="files"), -1, tmp_path)


def test_a_trainer_that_makes_no_step_holds_only_the_newest_base() -> None:
    async def main() -> None:
        ours, theirs = socket.socketpair()
        trainer = TrainerEnd(theirs)
        head = initial_head(Run(small_charter()))
        shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(head.base_N.size, 64)))
        end = await NodeEnd.open(ours.detach(), shared, "charter", "ab", lambda _: None)
        listening = asyncio.create_task(end.listen())
        trainer.await_charter()
        for _ in range(5):
            end.begin(head)
            released = asyncio.create_task(end.release())
            assert isinstance(await asyncio.to_thread(trainer.receive), Base)
            assert await asyncio.to_thread(trainer.receive) == Release()
            trainer.send(Released())
            await released
            assert shared.bases.used_slots == shared.grid.chunks
        theirs.close()
        await listening

    asyncio.run(main())


def test_pause_just_before_a_new_base_keeps_the_trainers_previous_base() -> None:
    """A peer that falls behind pauses its trainer at any time, and then writes the missed rounds into free slots."""

    async def main() -> None:
        ours, theirs = socket.socketpair()
        trainer = TrainerEnd(theirs)
        head = initial_head(Run(small_charter()))
        heard = asyncio.Queue[object]()
        shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(head.base_N.size, 64)))
        end = await NodeEnd.open(ours.detach(), shared, "charter", "ab", heard.put_nowait)
        listening = asyncio.create_task(end.listen())
        trainer.await_charter()
        end.begin(head)
        first = await asyncio.to_thread(trainer.receive)
        assert isinstance(first, Base)
        end.pause()
        end.begin(head, keeps_steps=True)
        assert await asyncio.to_thread(trainer.receive) == Release()
        assert isinstance(await asyncio.to_thread(trainer.receive), Base)
        trainer.send(Released())
        await heard.get()
        with StoredVector.of(shared.grid, np.ones(head.base_N.size, np.float32), shared.bases):
            assert np.array_equal(shared.base(first.table)[:], head.base_N[:])
        theirs.close()
        await listening

    asyncio.run(main())
