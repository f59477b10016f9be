"""Holds a peer's *residual*: what earlier rounds did not take of its updates, which is added to its next ones.

The residual is kept in int8 (`swarm.vector.stored`), in memory or in a file. Eight bits suffice, because it is usually
just a small quantisation error. It can also hold *whole updates*, which missed their rounds. It does not decay over
time. If a round averages one fragment of the model, only that fragment of the residual is added and replaced.

The saved file begins with the round after which it was saved, and the tokens of any whole updates in it. The int8
encoding of each chunk follows, and a BLAKE3 digest of all this ends the file.

Shapes: F elements of a fragment, n of a chunk. A vector that is longer than its fragment holds it at the front.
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
from swarm.vector.passes import root_of_largest
from swarm.vector.stored import INT8_CODEC, Int8Chunks, int8_slot_bytes
from swarm.vector.threads import Yielder, map_chunks

_DIGEST_BYTES = 32
_HEADER = struct.Struct("<QQ")
_MODEL_ORDER_FLAG = 1 << 63
"""A flag in the header's round number, set if the model has several fragments. It says that the chunks are stored in
the whole model's order. Release 0.5 stored them fragment by fragment, and did not set it."""

ReadAt = Callable[[int, int], bytes | None]
"""Given an offset and a length, returns at most that many bytes of a file, or None if the file does not exist."""


def residual_store(chunks: ChunkStores, fragments: Fragments) -> ChunkStore:
    """Return the chunk store for a peer's residual, and for the quantisation errors that will become part of it."""
    return chunks.of("residual", int8_slot_bytes(fragments.whole))


class Residual:
    """One peer's residual, which is held in `chunks`, or by default in memory."""

    def __init__(self, fragments: Fragments, chunks: ChunkStores | None = None) -> None:
        self._fragments = fragments
        self._store = residual_store(ChunkStores() if chunks is None else chunks, fragments)
        self._by_fragment: list[Int8Chunks | None] = [None] * fragments.count
        """The residual of each fragment, or None for zeros."""
        self.statistics = 0
        """The number of leading elements that are running statistics (`model.statistics`). Each update already holds
        their whole distance from the base, so they are neither scaled nor given a residual."""

    @property
    def is_empty(self) -> bool:
        """Whether no fragment has a residual."""
        return all(chunks is None for chunks in self._by_fragment)

    async def add_to(self, fragment: int, x_F: Writable, scale: float = 1.0) -> float | None:
        """Set `x = scale * x + residual`. Return the result's largest RMS in any chunk, or None if not measured."""
        return await self._apply(fragment, x_F, scale, 1.0)

    async def subtract_from(self, fragment: int, x_F: Writable) -> None:
        """Set `x = x - residual`."""
        await self._apply(fragment, x_F, 1.0, -1.0)

    async def keep(self, fragment: int, x_F: Readable) -> None:
        """Replace a fragment's residual with the finite values of `x_F`. A disk error is handled as in `replacing`."""
        with self.replacing(fragment) as new_chunks:
            grid = new_chunks.grid

            def put_chunk(chunk: int) -> None:
                new_chunks.put(chunk, x_F[grid.bounds(chunk)])

            await map_chunks(grid, put_chunk, range(grid.chunks), x_F)

    @contextmanager
    def replacing(self, fragment: int) -> Generator[Int8Chunks]:
        """Provide an empty vector for the `with` block to fill, which then becomes a fragment's residual.

        Raises:
            StateError: The disk refuses a chunk. After this or any other error, the fragment's residual is zero.
        """
        self.forget(fragment)  # first, so that the new chunks can reuse its slots
        new_chunks = self._zeros(fragment)
        try:
            yield new_chunks
            self._by_fragment[fragment] = new_chunks.pin()
        finally:
            new_chunks.release()

    def forget(self, fragment: int) -> None:
        """Set a fragment's residual to zero."""
        old_chunks = self._by_fragment[fragment]
        self._by_fragment[fragment] = None
        if old_chunks is not None:
            old_chunks.release()

    async def values(self, fragment: int) -> Vector:
        """Return a fragment's whole residual as a new float32 array."""
        x_F = np.zeros(self._fragments.grid(fragment).elements, np.float32)
        await self.add_to(fragment, x_F)
        return x_F

    async def _apply(self, fragment: int, x_F: Writable, scale: float, factor: float) -> float | None:
        """Set `x = scale * x + factor * residual`, writing only the chunks that change, since x may be in a file."""
        snapshot = self._pin(fragment)
        grid = snapshot.grid

        def apply_to_chunk(chunk: int) -> float | None:
            """Return the chunk's new mean square, or None if it was not measured."""
            bounds = grid.bounds(chunk)
            x_n = x_F[bounds]
            statistics_elements = self._fragments.count_leading(self.statistics, fragment, chunk)
            statistics = x_n[:statistics_elements].copy()

            if scale != 1:
                x_n *= scale
            squared_norm = snapshot.add_to(chunk, x_n, factor)
            x_n[:statistics_elements] = statistics
            x_F[bounds] = x_n  # this costs nothing for an array, whose slice is a view

            if squared_norm is None or statistics_elements:
                return None
            return squared_norm / x_n.size

        try:
            changed_chunks = [chunk for chunk in range(grid.chunks) if scale != 1 or chunk in snapshot]
            measurements = await map_chunks(grid, apply_to_chunk, changed_chunks, x_F)
            mean_squares = [mean_square for mean_square in measurements if mean_square is not None]
            return root_of_largest(mean_squares) if len(mean_squares) == grid.chunks else None
        finally:
            snapshot.release()

    def _pin(self, fragment: int) -> Int8Chunks:
        """Return a snapshot of a fragment's residual, which the caller must release."""
        chunks = self._by_fragment[fragment]
        return self._zeros(fragment) if chunks is None else chunks.pin()

    def _zeros(self, fragment: int) -> Int8Chunks:
        return Int8Chunks.zeros(self._fragments.grid(fragment), self._store)

    # --- the saved file -----------------------------------------------------------------------------------------------

    def parts(self, round_number: int, tokens: int) -> Iterator[Buffer]:
        """Return the bytes of the file for the residual as it is now. They may be consumed later, in any thread.

        Each part is valid only until the next one is taken.
        """
        # The pins are taken here, because the body of a generator would run only once it is consumed.
        snapshots = [self._pin(fragment) for fragment in range(self._fragments.count)]
        return _encode_file(self._fragments, snapshots, round_number, tokens)

    async def load(self, read: Callable[[int], bytes], *, is_in_model_order: bool) -> None:
        """Load the codes of a saved file. `read` returns the given number of bytes from the file's current position.

        Raises:
            ProtocolError, ValueError: The codes are invalid.
            StateError: The disk refuses.
        """
        yielder = Yielder()
        loaded = [self._pin(fragment) for fragment in range(self._fragments.count)]
        read_chunks = _read_chunks if is_in_model_order else _read_legacy_chunks
        for elements in read_chunks(self._fragments, loaded, read):
            await yielder.after(elements)
        self._by_fragment = list(loaded)


def _encode_file(
    fragments: Fragments, snapshots: Sequence[Int8Chunks], round_number: int, tokens: int
) -> Iterator[Buffer]:
    """Yield the parts of a saved residual, and then release the snapshots."""
    flags = _MODEL_ORDER_FLAG if fragments.count > 1 else 0
    header = _HEADER.pack(round_number | flags, tokens)
    digest = blake3.blake3(header)
    try:
        yield header
        for chunk in range(fragments.whole.chunks):
            fragment, chunk_in_fragment = fragments.locate(chunk)
            part = snapshots[fragment].codes(chunk_in_fragment)
            digest.update(part)
            yield part
        yield digest.digest()
    finally:
        for snapshot in snapshots:
            snapshot.release()


def _read_chunks(fragments: Fragments, targets: Sequence[Int8Chunks], read: Callable[[int], bytes]) -> Iterator[int]:
    """Read a file's chunks into the vector of their fragment, yielding the length of each so the caller can pause."""
    for chunk in range(fragments.whole.chunks):
        fragment, chunk_in_fragment = fragments.locate(chunk)
        elements = fragments.whole.length(chunk)
        targets[fragment].put_codes(chunk_in_fragment, read(INT8_CODEC.encoded_bytes(elements)))
        yield elements


def _read_legacy_chunks(
    fragments: Fragments, targets: Sequence[Int8Chunks], read: Callable[[int], bytes]
) -> Iterator[int]:
    """Like `_read_chunks`, for release 0.5, which concatenated the fragments and cut that by the whole grid."""
    stored_lengths = map(fragments.whole.length, range(fragments.whole.chunks))
    buffered_n = np.empty(0, np.float32)
    for target in targets:
        for chunk in range(target.grid.chunks):
            elements = target.grid.length(chunk)
            while buffered_n.size < elements:
                stored_length = next(stored_lengths)
                data = read(INT8_CODEC.encoded_bytes(stored_length))
                buffered_n = np.concatenate([buffered_n, INT8_CODEC.decode(data, stored_length)])
            target.put(chunk, buffered_n[:elements])
            buffered_n = buffered_n[elements:]
            yield elements


@dataclass(frozen=True)
class SavedResidual:
    """A residual that was read from its file."""

    residual: Residual
    round: int = 0
    """The round after which it was saved."""
    carried_tokens: int = 0
    """The tokens of the whole updates in it, which missed their rounds."""


async def read_saved_residual(
    read_at: ReadAt, fragments: Fragments, chunks: ChunkStores | None = None
) -> SavedResidual | None:
    """Read a saved residual chunk by chunk, or return None if its file is damaged. A disk error raises StateError."""
    digest = blake3.blake3()
    offset = 0

    def read(length: int) -> bytes:
        nonlocal offset
        data = read_at(offset, length) or b""
        if len(data) != length:
            raise ProtocolError("a residual that ends too early")
        digest.update(data)
        offset += length
        return data

    try:
        flagged_round, tokens = _HEADER.unpack(read(_HEADER.size))
        saved = SavedResidual(Residual(fragments, chunks), flagged_round & ~_MODEL_ORDER_FLAG, tokens)
        await saved.residual.load(
            read, is_in_model_order=fragments.count == 1 or bool(flagged_round & _MODEL_ORDER_FLAG)
        )
    except ProtocolError, ValueError:
        return None

    # Asking for one more byte also detects a file that is too long.
    trailer = read_at(offset, _DIGEST_BYTES + 1)
    return saved if trailer == digest.digest() else None
