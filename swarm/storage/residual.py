"""A peer's residual: the rest of its updates that earlier rounds did not take, which is added to the next ones.

The residual is kept in int8 (`swarm.vector.stored`), in memory or in a file. If a round averages one fragment of the
model, only that fragment of the residual is added and replaced.

The saved file has the round after which the residual was saved, the tokens of whole updates in it, and each chunk's
codes. The BLAKE3 of all that ends it. With several fragments, release 0.5 wrote other chunks and no `_BY_CHUNK`.

Eight bits suffice because the residual is itself a small error. It does not decay, which gained nothing with int2.
"""

import struct
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import blake3
import numpy as np

from swarm.errors import ProtocolError
from swarm.storage.chunk_stores import ChunkStores
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.grid import Buffer, Fragments, Readable, Vector, Writable
from swarm.vector.stored import INT8_CODEC, Int8Chunks, int8_slot_bytes
from swarm.vector.threads import Yielder, map_chunks, root_of_largest

_DIGEST_BYTES = 32
_HEADER = struct.Struct("<QQ")
_BY_CHUNK = 1 << 63
"""Flag in the number of the round: there are fragments, and the codes follow the chunks of the whole grid."""

ReadAt = Callable[[int, int], bytes | None]
"""Gives at most so many bytes of a file, from an offset on: (offset, length). None if there is no file."""


def residual_store(chunks: ChunkStores, fragments: Fragments) -> ChunkStore:
    """The store of a peer's residual, and of the losses that become a part of it. Raises StateError."""
    return chunks.of("residual", int8_slot_bytes(fragments.whole))


class Residual:
    """One peer's residual. Shapes: F elements of a fragment; a longer vector has them in front."""

    def __init__(self, fragments: Fragments, chunks: ChunkStores | None = None) -> None:
        """By default in a store of its own, in memory."""
        self._fragments = fragments
        self._store = residual_store(chunks or ChunkStores(), fragments)
        self._kept: list[Int8Chunks | None] = [None] * fragments.count
        """By fragment; None for zeros."""
        self.statistics = 0
        """The charter's `model.statistics`. Each update has their whole distance from the base, so nothing is added."""

    @property
    def is_empty(self) -> bool:
        return not any(self._kept)

    async def add_to(self, fragment: int, x_F: Writable, scale: float = 1.0) -> float | None:
        """x = scale * x + residual. Returns the `largest_rms` of x, if the pass has measured all of it."""
        return await self._apply(fragment, x_F, scale, 1.0)

    async def subtract_from(self, fragment: int, x_F: Writable) -> None:
        """x -= residual"""
        await self._apply(fragment, x_F, 1.0, -1.0)

    async def keep(self, fragment: int, x_F: Readable) -> None:
        """residual = x, whose values are finite. Raises StateError as `anew` does."""
        with self.replacing(fragment) as kept:
            grid = kept.grid
            await map_chunks(grid, lambda chunk: kept.put(chunk, x_F[grid.bounds(chunk)]), range(grid.chunks), x_F)

    @contextmanager
    def replacing(self, fragment: int) -> Generator[Int8Chunks]:
        """Replaces the residual of a fragment with the chunks that are put meanwhile.

        Raises:
            StateError: the disk refuses a chunk. The fragment's residual is zero then, as after any other error.
        """
        self.forget(fragment)  # its slots take the new chunks
        kept = Int8Chunks.zeros(self._fragments.grid(fragment), self._store)
        try:
            yield kept
            self._kept[fragment] = kept.pin()
        finally:
            kept.release()

    def forget(self, fragment: int) -> None:
        """residual = 0"""
        kept, self._kept[fragment] = self._kept[fragment], None
        if kept is not None:
            kept.release()

    async def values(self, fragment: int) -> Vector:
        """The residual of a fragment, float32 [F], whole in memory."""
        x_F = np.zeros(self._fragments.grid(fragment).elements, np.float32)
        await self.add_to(fragment, x_F)
        return x_F

    async def _apply(self, fragment: int, x_F: Writable, scale: float, factor: float) -> float | None:
        """One pass, which writes only the chunks that change: x may lie in a file."""
        kept = self._pin(fragment)

        def apply(chunk: int) -> float | None:
            bounds = kept.grid.bounds(chunk)
            x_n = x_F[bounds]
            measured = x_n[: self._fragments.count_leading(self.statistics, fragment, chunk)].copy()
            if scale != 1:
                x_n *= scale
            squares = kept.add_to(chunk, x_n, factor)
            x_n[: measured.size] = measured
            x_F[bounds] = x_n  # costs nothing for an array, whose slice is a view
            return None if squares is None or measured.size else squares / x_n.size

        try:
            changed = [chunk for chunk in range(kept.grid.chunks) if scale != 1 or chunk in kept]
            found = [each for each in await map_chunks(kept.grid, apply, changed, x_F) if each is not None]
            return root_of_largest(found) if len(found) == kept.grid.chunks else None
        finally:
            kept.release()

    def _pin(self, fragment: int) -> Int8Chunks:
        kept = self._kept[fragment]
        return Int8Chunks.zeros(self._fragments.grid(fragment), self._store) if kept is None else kept.pin()

    # --- the saved file -----------------------------------------------------------------------------------------------

    def parts(self, round_number: int, tokens: int) -> Iterator[Buffer]:
        """The file's bytes, for the residual as it is now. They may be taken later, and in another thread."""
        pins = [self._pin(fragment) for fragment in range(self._fragments.count)]
        return _parts(self._fragments, pins, round_number, tokens)

    async def load(self, read: Callable[[int], bytes], *, is_by_chunk: bool) -> None:
        """Takes the codes of a file, of which `read` gives the next so many bytes.

        Raises:
            ProtocolError, ValueError: the codes are not valid.
            StateError: the disk refuses.
        """
        fragments, others = self._fragments, Yielder()
        kept = [self._pin(fragment) for fragment in range(fragments.count)]
        for elements in (_put_by_chunk if is_by_chunk else _put_by_fragment)(fragments, kept, read):
            await others.after(elements)
        self._kept = [*kept]


def _parts(fragments: Fragments, pins: Sequence[Int8Chunks], round_number: int, tokens: int) -> Iterator[Buffer]:
    header = _HEADER.pack(round_number | (_BY_CHUNK if fragments.count > 1 else 0), tokens)
    digest = blake3.blake3(header)
    try:
        yield header
        for chunk in range(fragments.whole.chunks):
            fragment, place = fragments.locate(chunk)
            part = bytes(pins[fragment].codes(place))  # a copy outlasts the pin
            digest.update(part)
            yield part
        yield digest.digest()
    finally:
        for pin in pins:
            pin.release()


def _put_by_chunk(fragments: Fragments, kept: Sequence[Int8Chunks], read: Callable[[int], bytes]) -> Iterator[int]:
    """Puts the chunks of a file, and yields the elements of each."""
    for chunk in range(fragments.whole.chunks):
        fragment, place = fragments.locate(chunk)
        length = fragments.whole.length(chunk)
        kept[fragment].put_codes(place, read(INT8_CODEC.encoded_bytes(length)))
        yield length


def _put_by_fragment(fragments: Fragments, kept: Sequence[Int8Chunks], read: Callable[[int], bytes]) -> Iterator[int]:
    """The same for release 0.5, which cut the whole grid out of one fragment after the other."""
    lengths = map(fragments.whole.length, range(fragments.whole.chunks))
    ahead_n = np.empty(0, np.float32)
    for of_fragment in kept:
        for place in range(of_fragment.grid.chunks):
            wanted = of_fragment.grid.length(place)
            while ahead_n.size < wanted:
                length = next(lengths)
                ahead_n = np.concatenate([ahead_n, INT8_CODEC.decode(read(INT8_CODEC.encoded_bytes(length)), length)])
            of_fragment.put(place, ahead_n[:wanted])
            ahead_n = ahead_n[wanted:]
            yield wanted


@dataclass(frozen=True)
class SavedResidual:
    """A residual as it was saved."""

    residual: Residual
    round: int = 0
    """The round after which it was saved."""
    carried_tokens: int = 0
    """Tokens of the whole updates in it."""


async def read_saved_residual(
    read_at: ReadAt, fragments: Fragments, chunks: ChunkStores | None = None
) -> SavedResidual | None:
    """The residual in a file, which is read chunk by chunk; None if the file is damaged. Raises StateError."""
    digest, offset = blake3.blake3(), 0

    def read(length: int) -> bytes:
        nonlocal offset
        data = read_at(offset, length) or b""
        if len(data) != length:
            raise ProtocolError("a residual that ends too early")
        digest.update(data)
        offset += length
        return data

    try:
        number, tokens = _HEADER.unpack(read(_HEADER.size))
        left = SavedResidual(Residual(fragments, chunks), number & ~_BY_CHUNK, tokens)
        await left.residual.load(read, is_by_chunk=fragments.count == 1 or bool(number & _BY_CHUNK))
    except (ProtocolError, ValueError):
        return None
    return left if read_at(offset, _DIGEST_BYTES + 1) == digest.digest() else None
