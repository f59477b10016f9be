"""Tests of the residual, which holds what rounds have not yet taken of a peer's updates, in memory and on disk.

The residual is kept in int8, so it comes back only approximately. A model may be divided into fragments, of which each
round averages one. The suffix `_F` marks a vector of one fragment.
"""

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

CHUNK_ELEMENTS = 256
GRID = Grid(elements=1900, chunk_elements=CHUNK_ELEMENTS)
"""Eight chunks, the last one shorter."""
ONE_FRAGMENT = Fragments(GRID)
THREE_FRAGMENTS = Fragments(GRID, count=3)
ROUND = 7


def random_values(fragments: Fragments) -> list[np.ndarray]:
    """Return one vector for each fragment."""
    random = np.random.default_rng(3)
    sizes = [fragments.grid(fragment).elements for fragment in range(fragments.count)]
    return [random.standard_normal(size).astype(np.float32) for size in sizes]


async def make_residual(fragments: Fragments, values: Sequence[np.ndarray]) -> Residual:
    residual = Residual(fragments)
    for fragment, values_F in enumerate(values):
        await residual.keep(fragment, values_F)
    return residual


async def encode_random_residual(fragments: Fragments) -> bytes:
    residual = await make_residual(fragments, random_values(fragments))
    return b"".join(residual.parts(ROUND, tokens=0))


def reader_of(data: bytes) -> ReadAt:
    return lambda offset, length: data[offset : offset + length]


def assert_nearly_equal(actual_F: np.ndarray, expected_F: np.ndarray) -> None:
    assert np.abs(actual_F - expected_F).max() <= np.abs(expected_F).max() / 50


@pytest.mark.parametrize("fragments", [ONE_FRAGMENT, THREE_FRAGMENTS], ids=["one fragment", "three fragments"])
def test_residual_is_added_to_its_own_fragment(fragments: Fragments) -> None:
    async def main() -> None:
        values = random_values(fragments)
        residual = await make_residual(fragments, values)
        last = fragments.count - 1
        update_F = np.ones_like(values[last])

        await residual.add_to(last, update_F)
        assert_nearly_equal(update_F - 1, values[last])

        await residual.subtract_from(last, update_F)
        np.testing.assert_allclose(update_F, 1, atol=1e-5)

        residual.forget(last)
        assert not (await residual.values(last)).any()
        assert residual.is_empty == (fragments.count == 1)

    asyncio.run(main())


@pytest.mark.parametrize(
    "fragments",
    [ONE_FRAGMENT, THREE_FRAGMENTS, Fragments(GRID, count=3, layout="contiguous")],
    ids=["one fragment", "interleaved fragments", "contiguous fragments"],
)
def test_saved_residual_has_the_values_it_had_when_saving_began(fragments: Fragments) -> None:
    async def main() -> None:
        values = random_values(fragments)
        residual = await make_residual(fragments, values)
        if fragments.count > 1:
            residual.forget(1)
            values[1][:] = 0

        # The file's parts are encoded lazily, and the residual changes before a slow disk asks for them.
        file_parts = residual.parts(ROUND, tokens=300)
        await residual.keep(0, np.zeros_like(values[0]))
        saved = await read_saved_residual(reader_of(b"".join(file_parts)), fragments)

        assert saved is not None
        assert saved.round == ROUND
        assert saved.carried_tokens == 300
        for fragment, values_F in enumerate(values):
            assert_nearly_equal(await saved.residual.values(fragment), values_F)

    asyncio.run(main())


def test_a_file_of_release_0_5_has_its_fragments_one_after_the_other() -> None:
    values = random_values(THREE_FRAGMENTS)
    concatenated_N = np.concatenate(values)
    quantised = Int8Chunks.zeros(GRID)
    content = struct.pack("<QQ", ROUND, 0)  # the round and the tokens
    for chunk in range(GRID.chunks):
        quantised.put(chunk, concatenated_N[GRID.bounds(chunk)])
        content += quantised.codes(chunk)
    old_file = content + blake3.blake3(content).digest()

    saved = asyncio.run(read_saved_residual(reader_of(old_file), THREE_FRAGMENTS))

    assert saved is not None
    assert saved.round == ROUND
    for fragment, values_F in enumerate(values):
        assert_nearly_equal(asyncio.run(saved.residual.values(fragment)), values_F)


def test_damaged_file_reads_as_none() -> None:
    data = asyncio.run(encode_random_residual(ONE_FRAGMENT))
    with_flipped_bit = bytearray(data)
    with_flipped_bit[40] ^= 1

    for damaged in (b"", data[:-1], bytes(with_flipped_bit), data + b"\0"):
        assert asyncio.run(read_saved_residual(reader_of(damaged), ONE_FRAGMENT)) is None


def test_residual_on_disk_is_read_chunk_by_chunk_and_keeps_old_values_only_while_saving(tmp_path: Path) -> None:
    stores = ChunkStores(IN_FILES, tmp_path)
    store = residual_store(stores, THREE_FRAGMENTS)
    data = asyncio.run(encode_random_residual(THREE_FRAGMENTS))
    read_lengths = list[int]()

    def read_at(offset: int, length: int) -> bytes:
        read_lengths.append(length)
        return data[offset : offset + length]

    async def main() -> None:
        saved = await read_saved_residual(read_at, THREE_FRAGMENTS, stores)
        assert saved is not None
        assert store.slots.is_on_disk
        assert max(read_lengths) == store.slots.slot_bytes  # a slot holds one chunk

        # A fragment that changes while a save is pending takes extra slots, until that save has ended.
        file_parts = saved.residual.parts(ROUND, tokens=0)
        first_fragment = THREE_FRAGMENTS.grid(0)
        await saved.residual.keep(0, np.ones(first_fragment.elements, np.float32))
        assert store.used_slots == GRID.chunks + first_fragment.chunks
        assert b"".join(file_parts) == data
        assert store.used_slots == GRID.chunks

    asyncio.run(main())


@pytest.mark.parametrize(
    ("scale", "residual_chunks", "expected_writes"),
    [
        pytest.param(1.0, 0, 0, id="nothing to add"),
        pytest.param(1.0, 2, 2, id="only the residual's chunks change"),
        pytest.param(0.5, 2, GRID.chunks, id="scaling changes all chunks"),
    ],
)
def test_an_update_in_a_file_is_written_once_and_only_where_it_changes(
    tmp_path: Path, scale: float, residual_chunks: int, expected_writes: int
) -> None:
    writes: list[slice] = []

    class RecordingVector(Bfloat16FileVector):
        def __setitem__(self, part: slice, values_n: np.ndarray, /) -> None:
            writes.append(part)
            super().__setitem__(part, values_n)

    # These values are exact in bfloat16 and in int8. The file is five elements longer than the fragment.
    update_value = 4
    residual_value = 127
    with (tmp_path / "update").open("w+b") as file:
        update_F = RecordingVector(file.fileno(), GRID.elements + 5, tmp_path)
    update_F[:] = np.full(update_F.size, update_value, np.float32)
    writes.clear()
    residual = Residual(ONE_FRAGMENT)
    with residual.replacing(0) as new_values:
        for chunk in range(residual_chunks):
            new_values.put(chunk, np.full(CHUNK_ELEMENTS, residual_value, np.float32))

    asyncio.run(residual.add_to(0, update_F, scale))

    expected_F = np.full(update_F.size, update_value, np.float32)
    expected_F[: GRID.elements] *= scale
    expected_F[: CHUNK_ELEMENTS * residual_chunks] += residual_value
    assert update_F[:].tolist() == expected_F.tolist()
    assert len(writes) == expected_writes
