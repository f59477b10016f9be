"""Tests of the error feedback residual, in memory and on disk, with and without fragments."""

import asyncio
import struct
from collections.abc import Sequence
from pathlib import Path

import blake3
import numpy as np
import pytest

from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.placement import IN_FILES
from swarm.storage.residual import ReadAt, Residual, read_saved_residual, residual_store
from swarm.vector.bfloat16 import Bfloat16FileVector
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import Int8Chunks

WHOLE = Grid(1900, 256)
"""Eight chunks, the last one shorter."""


def values_of(fragments: Fragments) -> list[np.ndarray]:
    random = np.random.default_rng(3)
    return [random.standard_normal(fragments.grid(each).elements).astype(np.float32) for each in range(fragments.count)]


async def left(fragments: Fragments, values: Sequence[np.ndarray]) -> Residual:
    residual = Residual(fragments)
    for fragment, x_F in enumerate(values):
        await residual.keep(fragment, x_F)
    return residual


def file_of(data: bytes) -> ReadAt:
    return lambda offset, length: data[offset : offset + length]


def near(found: np.ndarray, meant: np.ndarray) -> bool:
    return bool(np.abs(found - meant).max() <= np.abs(meant).max() / 50)


@pytest.mark.parametrize("count", [1, 3])
def test_residual_is_added_to_its_own_fragment(count: int) -> None:
    fragments = Fragments(WHOLE, count)
    values = values_of(fragments)

    async def main() -> None:
        residual = await left(fragments, values)
        last = count - 1
        x_F = np.ones_like(values[last])
        await residual.add_to(last, x_F)
        assert near(x_F - 1, values[last])
        await residual.subtract_from(last, x_F)
        np.testing.assert_allclose(x_F, 1, atol=1e-5)
        residual.forget(last)
        assert not (await residual.values(last)).any()
        assert residual.is_empty == (count == 1)

    asyncio.run(main())


@pytest.mark.parametrize("fragments", [Fragments(WHOLE), Fragments(WHOLE, 3), Fragments(WHOLE, 3, "contiguous")])
def test_saved_residual_has_the_values_it_had_at_handover(fragments: Fragments) -> None:
    values = values_of(fragments)

    async def main() -> None:
        residual = await left(fragments, values)
        if fragments.count > 1:
            residual.forget(1)
            values[1][:] = 0
        parts = residual.parts(7, 300)
        await residual.keep(0, np.zeros_like(values[0]))  # the disk is slow
        found = await read_saved_residual(file_of(b"".join(parts)), fragments)
        assert found is not None
        assert (found.round, found.carried_tokens) == (7, 300)
        for fragment, x_F in enumerate(values):
            assert near(await found.residual.values(fragment), x_F)

    asyncio.run(main())


def test_a_file_of_release_0_5_has_its_fragments_one_after_the_other() -> None:
    fragments = Fragments(WHOLE, 3)
    values = values_of(fragments)
    kept = Int8Chunks.zeros(WHOLE)
    all_N = np.concatenate(values)
    for chunk in range(WHOLE.chunks):
        kept.put(chunk, all_N[WHOLE.bounds(chunk)])
    data = struct.pack("<QQ", 7, 0) + b"".join(kept.codes(chunk) for chunk in range(WHOLE.chunks))

    async def main() -> None:
        found = await read_saved_residual(file_of(data + blake3.blake3(data).digest()), fragments)
        assert found is not None
        assert found.round == 7
        for fragment, x_F in enumerate(values):
            assert near(await found.residual.values(fragment), x_F)

    asyncio.run(main())


def test_damaged_file_reads_as_none() -> None:
    async def main() -> None:
        data = b"".join((await left(Fragments(WHOLE), values_of(Fragments(WHOLE)))).parts(7, 0))
        for damaged in (b"", data[:-1], data[:40] + bytes([data[40] ^ 1]) + data[41:], data + b"\0"):
            assert await read_saved_residual(file_of(damaged), Fragments(WHOLE)) is None

    asyncio.run(main())


def test_a_file_is_read_chunk_by_chunk_into_files_and_no_pin_outlasts_its_saving(tmp_path: Path) -> None:
    fragments = Fragments(WHOLE, 3)
    chunks = ChunkStores(IN_FILES, tmp_path)
    lengths = list[int]()
    store = residual_store(chunks, fragments)

    async def main() -> None:
        data = b"".join((await left(fragments, values_of(fragments))).parts(7, 0))
        found = await read_saved_residual(
            lambda at, size: lengths.append(size) or data[at : at + size], fragments, chunks
        )
        assert found is not None
        assert store.slots.is_on_disk
        assert max(lengths) == store.slots.slot_bytes
        parts = found.residual.parts(7, 0)
        await found.residual.keep(0, np.ones(fragments.grid(0).elements, np.float32))
        assert store.used_slots == WHOLE.chunks + fragments.grid(0).chunks
        assert b"".join(parts) == data
        assert store.used_slots == WHOLE.chunks

    asyncio.run(main())


@pytest.mark.parametrize(("scale", "kept_chunks", "writes"), [(1.0, 0, 0), (1.0, 2, 2), (0.5, 2, WHOLE.chunks)])
def test_an_update_in_a_file_is_written_once_and_only_where_it_changes(
    tmp_path: Path, scale: float, kept_chunks: int, writes: int
) -> None:
    written: list[slice] = []

    class Counted(Bfloat16FileVector):
        def __setitem__(self, part: slice, values_n: np.ndarray, /) -> None:
            written.append(part)
            super().__setitem__(part, values_n)

    with (tmp_path / "update").open("w+b") as file:
        x_F = Counted(file.fileno(), WHOLE.elements + 5, tmp_path)
    x_F[:] = np.full(x_F.size, 4, np.float32)
    written.clear()
    residual = Residual(Fragments(WHOLE))
    with residual.replacing(0) as kept:
        for chunk in range(kept_chunks):
            kept.put(chunk, np.full(256, 127, np.float32))
    asyncio.run(residual.add_to(0, x_F, scale))
    changed = 256 * kept_chunks
    assert x_F[:].tolist() == [4 * scale + 127] * changed + [4 * scale] * (WHOLE.elements - changed) + [4] * 5
    assert len(written) == writes
