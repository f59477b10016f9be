"""Separates the changes that a loop's own inner steps make to a model's weights from all other changes.

    z   the weights now
    y   the weights when the last update was made, or the base, if that came later

    an update       y - z, and y becomes z: every step is in one update at most
    a new base B    z becomes B + (z - y), and y becomes B: steps since the last update stay on top of it

Where a round averages one fragment of the model, this happens to that fragment alone. y takes memory only where it is
not the base. Weights in bfloat16, with or without a correction, hold the base rounded. The loop did not make that
rounding, so y has it too: weights that no step has moved give an update of exactly zero.

Where several ranks train the model, each does this for its own part of the weights. All goes piece by piece.

Shapes: N elements of all parameters, F of a fragment, n of a piece.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from swarm.diloco.ranks import Ranks
from swarm.errors import ModelError
from swarm.vector.flatten import TensorPiece, TensorSpan, put, read_pieces, write_pieces
from swarm.vector.grid import Fragments, Grid, Readable, Vector, Writable
from swarm.vector.halved import Halves, halved, widened


@dataclass(frozen=True)
class _Moved:
    """y of a fragment as base - y, in half the memory. Its rounding stays in z - y, and goes into the next update."""

    by_F: Halves


_Begun = Vector | _Moved | None
"""y of a fragment: its values [F], its distance from the base, or None if it is the base."""


class InnerSteps:
    """The weights of one model, or of a part of it, between two updates."""

    def __init__(self, weights: Sequence[TensorSpan], base_N: Readable, fragments: Fragments | None = None) -> None:
        """Each base stays as it is until the call that takes the next one has returned.

        Raises:
            ModelError: a parameter's memory cannot be cut into fragments.
        """
        self._weights = weights
        self._base_N = base_N
        self._fragments = fragments or Fragments(Grid(base_N.size, base_N.size))
        self._begun: dict[int, _Begun] = {}
        self._at_rest: int | None = None
        """The fragment of the last update, until another step follows: its y is z."""
        self._spare: _Begun = None
        """Memory of a discarded y, to be used again."""
        scattered = [place.name for place in weights if not place.tensor.is_contiguous()]
        if scattered and self._fragments.count > 1:
            raise ModelError(f"{scattered[0]} does not lie in one piece: call .contiguous() on it before run.wrap")

    def begin(self, base_N: Readable) -> None:
        """Loads a base into the model: z and y become the base."""
        put(base_N, self._weights)
        self._base_N, self._at_rest = base_N, None
        self._begun.clear()

    def follow(self, base_N: Readable, changed: Iterable[int]) -> None:
        """Takes a new base, in which some fragments have changed. Steps since their last updates stay on top of it."""
        # Plain 16-bit weights would lose steps in their rounding, so their y keeps the difference.
        is_coarse = any(place.tensor.itemsize < 4 and not place.is_corrected for place in self._weights)
        # A failed secure sum asks again on the same base. Spent steps must go, or the next update would repeat them.
        for fragment in sorted({*changed} if self._at_rest is None else {*changed, self._at_rest}):
            begun = self._begun.pop(fragment, None)
            if fragment == self._at_rest:
                write_pieces((piece, base_N[piece.there]) for piece in self._pieces(fragment))
                continue
            next_F = self._memory(begun) if is_coarse else None
            write_pieces(self._on_top(base_N, fragment, begun, next_F))
            if next_F is not None:
                self._begun[fragment] = next_F
            elif begun is not None:
                self._spare = begun
        self._base_N, self._at_rest = base_N, None

    def _on_top(
        self, base_N: Readable, fragment: int, y: _Begun, next_y: _Begun
    ) -> Iterator[tuple[TensorPiece, Vector]]:
        """The next z of each piece."""
        for piece, z_n in read_pieces(self._pieces(fragment)):
            made_n = self._y(y, piece) - z_n
            next_n = np.subtract(piece.place.as_held(base_N[piece.there]), made_n, dtype=np.float32)
            if isinstance(next_y, np.ndarray):
                next_n = piece.place.as_held(next_n)
                np.add(next_n, made_n, out=next_y[self._here(piece)])
            yield piece, next_n

    def resume(self) -> None:
        """Prepares for more steps after an update, without another base."""
        if self._at_rest is not None:
            fragment, self._at_rest = self._at_rest, None
            y = self._begun[fragment] = self._memory(None)
            for piece, z_n in read_pieces(self._pieces(fragment)):
                self._set_y(y, piece, z_n)

    def take_update(self, fragment: int, out_F: Writable, *, keeps_training: bool) -> None:
        """Writes y - z into the first elements of `out_F`. If more steps follow at once, y becomes z."""
        y = self._begun.pop(fragment, None)
        next_y = self._memory(y) if keeps_training else None
        for piece, z_n in read_pieces(self._pieces(fragment)):
            y_n = self._y(y, piece)
            if next_y is y and isinstance(y, np.ndarray):
                y_n = y_n.copy()  # the next line writes over it
            out_F[self._here(piece)] = y_n - self._set_y(next_y, piece, z_n)
        if keeps_training:
            self._begun[fragment] = next_y
        self._at_rest = None if keeps_training else fragment

    def first_changed(self) -> str | None:
        """The name of the first tensor that is not what `begin` made it; None if all are."""
        pieces = (piece for place in self._weights for piece in place.pieces())
        for piece, z_n in read_pieces(pieces):
            if not np.array_equal(z_n, self._y(None, piece)):
                return piece.place.name
        return None

    # --- y ------------------------------------------------------------------------------------------------------------

    def _y(self, y: _Begun, piece: TensorPiece) -> Vector:
        """y of a piece. It may be a view."""
        if isinstance(y, np.ndarray):
            y_n = y[self._here(piece)]
            # The weights may have got their corrections since, and were rounded then.
            return piece.place.as_held(y_n) if piece.place.is_corrected else y_n
        base_n = piece.place.as_held(self._base_N[piece.there])
        return base_n if y is None else base_n - widened(y.by_F[self._here(piece)])

    def _set_y(self, y: _Begun, piece: TensorPiece, z_n: Vector) -> Vector:
        """Makes y of a piece z, as nearly as its form allows. Returns the new y."""
        if isinstance(y, _Moved):
            base_n = self._y(None, piece)
            by_n = y.by_F[self._here(piece)] = halved(base_n - z_n)
            return base_n - widened(by_n)
        if y is not None:
            y[self._here(piece)] = z_n
        return z_n

    def _memory(self, used: _Begun) -> Vector | _Moved:
        """Memory for another y: that of an earlier one, if there is any."""
        spare, self._spare = (self._spare, None) if used is None else (used, self._spare)
        elements = self._fragments.grid(0).elements
        if any(place.is_corrected for place in self._weights):
            return spare if isinstance(spare, _Moved) else _Moved(np.empty(elements, np.uint16))
        return spare if isinstance(spare, np.ndarray) else np.empty(elements, np.float32)

    # --- places -------------------------------------------------------------------------------------------------------

    def _pieces(self, fragment: int) -> Iterator[TensorPiece]:
        """Cuts a fragment into pieces of one tensor and one chunk each."""
        length, chunks = self._fragments.whole.chunk_elements, self._fragments.chunks(fragment)
        for place in self._weights:
            if place.start < chunks.stop * length and place.stop > chunks.start * length:
                yield from (piece for piece in place.pieces(length) if piece.there.start // length in chunks)

    def _here(self, piece: TensorPiece) -> slice:
        """A piece's elements in its fragment's vector."""
        length, there = self._fragments.whole.chunk_elements, piece.there
        chunk, within = divmod(there.start, length)
        start = self._fragments.locate(chunk)[1] * length + within
        return slice(start, start + there.stop - there.start)


def copy_from_first(weights: Sequence[TensorSpan], ranks: Ranks) -> None:
    """Every rank has these weights whole."""
    if len(set(ranks.gather(bytes(place.is_corrected for place in weights)))) == 1:
        ranks.copy(tensor for place in weights for tensor in place.tensors)
        return
    # A step down that waits for memory has converted more tensors on one rank than on another.
    own = read_pieces(piece for place in weights for piece in place.pieces())
    write_pieces((piece, np.frombuffer(ranks.broadcast_bytes(values_n.tobytes), np.float32)) for piece, values_n in own)
