"""Turns a loop's inner steps into updates, and keeps the steps that are not sent yet on top of each new Shared Base.

Both rely on the *anchor*, the point from which the current steps began. It is the base, or the weights at the time of
the last update if that came later:

    making an update    update = anchor - weights, and then anchor = weights, so no step is in two updates
    a new base arrives  weights = base + (weights - anchor), and then anchor = base

If a round averages only one *fragment* of the model, this happens to that fragment alone. A fragment's anchor takes
memory only while it differs from the base.

Weights may be stored in bfloat16, either plain or *corrected*, which means with an extra byte of precision. Both kinds
hold a rounded base. The loop did not cause that rounding, so the anchor is rounded too, and unchanged weights give an
update of exactly 0.

If several ranks train the model, each does this for its own part of the weights. Everything proceeds in small pieces,
each within one tensor and one chunk, so that no second copy of the model is needed.

Shapes: N elements of all parameters, F of a fragment, n of a piece.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from swarm.diloco.layout import is_statistic
from swarm.diloco.ranks import Ranks
from swarm.vector.bfloat16 import Bfloat16Bits, from_bfloat16, to_bfloat16
from swarm.vector.flatten import TensorPiece, TensorSpan, read_pieces, write_pieces, write_spans
from swarm.vector.grid import Fragments, Grid, Readable, Vector, Writable


@dataclass(frozen=True)
class _OffsetAnchor:
    """A fragment's anchor, stored in half the memory as `base - anchor` in bfloat16.

    Its rounding error is not lost, because it remains in `anchor - weights` and so enters the next update.
    """

    offset_F: Bfloat16Bits


_Anchor = Vector | _OffsetAnchor | None
"""A fragment's anchor, in one of three forms that `_read_anchor` and `_write_anchor` handle.

It is None while it equals the base. Otherwise it is an `_OffsetAnchor` for corrected weights, or else float32 values.
"""


class InnerSteps:
    """Tracks the steps that a model, or one rank's part of it, has made since its last update.

    A base is only borrowed. It must stay unchanged until the call that passes the next one has returned.
    """

    def __init__(self, weights: Sequence[TensorSpan], base_N: Readable, fragments: Fragments | None = None) -> None:
        self._weights = weights
        self._base_N = base_N
        self._fragments = Fragments(Grid(base_N.size, base_N.size)) if fragments is None else fragments
        self._anchors: dict[int, _Anchor] = {}
        self._sent_fragment: int | None = None
        """The last update's fragment, until the next base arrives."""
        self._paused_fragment: int | None = None
        """The last update's fragment, while training is paused. Its anchor equals its weights, so it is not stored."""
        self._spare_anchor: _Anchor = None
        """The memory of a discarded anchor, for reuse."""

    def begin(self, base_N: Readable) -> None:
        """Load a base into the model, discarding all steps."""
        write_spans(base_N, self._weights)
        self._base_N = base_N
        self._sent_fragment = None
        self._paused_fragment = None
        self._anchors.clear()

    def take_update(self, fragment: int, out_F: Writable, *, keeps_training: bool) -> None:
        """Write a fragment's update into the first elements of `out_F`.

        Unless `keeps_training` is set, the loop must make no step until the next call of `begin`, `follow` or `resume`.
        """
        anchor = self._anchors.pop(fragment, None)
        next_anchor = self._allocate_anchor(anchor) if keeps_training else None
        is_overwritten_in_place = next_anchor is anchor and isinstance(anchor, np.ndarray)
        for piece, weights_n in read_pieces(self._pieces(fragment)):
            anchor_n = self._read_anchor(anchor, piece)
            if is_overwritten_in_place:
                anchor_n = anchor_n.copy()  # it is a view of the memory that the next line overwrites
            out_F[self._slice_in_fragment(piece)] = anchor_n - self._write_anchor(next_anchor, piece, weights_n)

        if keeps_training:
            self._anchors[fragment] = next_anchor
        self._sent_fragment = fragment
        self._paused_fragment = None if keeps_training else fragment

    def reset_statistics(self, fragment: int) -> None:
        """Set the running statistics in a fragment to those of the base."""
        pieces = (piece for piece in self._pieces(fragment) if is_statistic(piece.span.name))
        write_pieces((piece, self._base_N[piece.in_vector]) for piece in pieces)

    def resume(self) -> None:
        """Prepare for more steps after an update, although no new base has arrived."""
        fragment = self._paused_fragment
        if fragment is None:
            return
        self._paused_fragment = None

        anchor = self._allocate_anchor(None)
        self._anchors[fragment] = anchor
        for piece, weights_n in read_pieces(self._pieces(fragment)):
            self._write_anchor(anchor, piece, weights_n)

    def follow(self, base_N: Readable, changed: Iterable[int]) -> None:
        """Move the model to a new base in which some fragments have changed, keeping the unsent steps on top of it."""
        # Plain 16-bit weights would lose steps when they are rounded, so their anchor has to keep the difference.
        loses_steps_to_rounding = any(span.tensor.itemsize < 4 and not span.is_corrected for span in self._weights)

        # The last update's fragment moves even if it has not changed. After a secure sum has failed, the node asks for
        # a new update on the same base. This takes the failed update out of the weights, and keeps any later steps.
        fragments = set(changed)
        if self._sent_fragment is not None:
            fragments.add(self._sent_fragment)

        for fragment in sorted(fragments):
            anchor = self._anchors.pop(fragment, None)
            if fragment == self._paused_fragment:
                write_pieces((piece, base_N[piece.in_vector]) for piece in self._pieces(fragment))
                continue

            next_anchor = self._allocate_anchor(anchor) if loses_steps_to_rounding else None
            write_pieces(self._rebase(base_N, fragment, anchor, next_anchor))
            if next_anchor is not None:
                self._anchors[fragment] = next_anchor
            elif anchor is not None:
                self._spare_anchor = anchor

        self._base_N = base_N
        self._sent_fragment = None
        self._paused_fragment = None

    def _rebase(
        self, base_N: Readable, fragment: int, anchor: _Anchor, next_anchor: _Anchor
    ) -> Iterator[tuple[TensorPiece, Vector]]:
        """Yield the weights of each piece on the new base, and fill in `next_anchor` if it is a vector."""
        for piece, weights_n in read_pieces(self._pieces(fragment)):
            unsent_n = self._read_anchor(anchor, piece) - weights_n
            rebased_n = np.subtract(piece.span.round_values(base_N[piece.in_vector]), unsent_n, dtype=np.float32)
            if isinstance(next_anchor, np.ndarray):
                rebased_n = piece.span.round_values(rebased_n)
                np.add(rebased_n, unsent_n, out=next_anchor[self._slice_in_fragment(piece)])
            yield piece, rebased_n

    def changed_tensors(self) -> Iterator[str]:
        """Yield the names of the tensors that differ from the base, in order. A large one may appear repeatedly."""
        for piece, weights_n in read_pieces(_all_pieces(self._weights)):
            if not np.array_equal(weights_n, self._rounded_base(piece)):
                yield piece.span.name

    # --- anchors ------------------------------------------------------------------------------------------------------

    def _rounded_base(self, piece: TensorPiece) -> Vector:
        """Return a piece of the base, rounded as the model's tensor would hold it."""
        return piece.span.round_values(self._base_N[piece.in_vector])

    def _read_anchor(self, anchor: _Anchor, piece: TensorPiece) -> Vector:
        """Return a piece of an anchor, which may be a view."""
        if anchor is None:
            return self._rounded_base(piece)
        if isinstance(anchor, _OffsetAnchor):
            return self._rounded_base(piece) - from_bfloat16(anchor.offset_F[self._slice_in_fragment(piece)])

        anchor_n = anchor[self._slice_in_fragment(piece)]
        # The weights may have been converted to the corrected format since, which has rounded them.
        return piece.span.round_values(anchor_n) if piece.span.is_corrected else anchor_n

    def _write_anchor(self, anchor: _Anchor, piece: TensorPiece, weights_n: Vector) -> Vector:
        """Set a piece of an anchor to the weights, as exactly as its form allows, and return its new values."""
        if isinstance(anchor, _OffsetAnchor):
            base_n = self._rounded_base(piece)
            offset_n = to_bfloat16(base_n - weights_n)
            anchor.offset_F[self._slice_in_fragment(piece)] = offset_n
            return base_n - from_bfloat16(offset_n)
        if anchor is not None:
            anchor[self._slice_in_fragment(piece)] = weights_n
        return weights_n

    def _allocate_anchor(self, previous: _Anchor) -> Vector | _OffsetAnchor:
        """Return memory for an anchor, reusing that of `previous` or the spare one if it has the right form."""
        reusable = previous
        if reusable is None:
            reusable = self._spare_anchor
            self._spare_anchor = None

        elements = self._fragments.grid(0).elements
        if any(span.is_corrected for span in self._weights):
            return reusable if isinstance(reusable, _OffsetAnchor) else _OffsetAnchor(np.empty(elements, np.uint16))
        return reusable if isinstance(reusable, np.ndarray) else np.empty(elements, np.float32)

    # --- pieces -------------------------------------------------------------------------------------------------------

    def _pieces(self, fragment: int) -> Iterator[TensorPiece]:
        """Cut a fragment into pieces that each belong to one tensor and one chunk."""
        chunk_elements = self._fragments.whole.chunk_elements
        chunks = self._fragments.chunks(fragment)
        for span in self._weights:
            if span.start >= chunks.stop * chunk_elements or span.stop <= chunks.start * chunk_elements:
                continue
            for piece in _pieces_within_chunks(span, chunk_elements):
                if piece.in_vector.start // chunk_elements in chunks:
                    yield piece

    def _slice_in_fragment(self, piece: TensorPiece) -> slice:
        """Return the position of a piece in its fragment's vector."""
        chunk_elements = self._fragments.whole.chunk_elements
        chunk, offset = divmod(piece.in_vector.start, chunk_elements)
        _, chunk_in_fragment = self._fragments.locate(chunk)
        start = chunk_in_fragment * chunk_elements + offset
        return slice(start, start + piece.in_vector.stop - piece.in_vector.start)


def copy_from_first(weights: Sequence[TensorSpan], ranks: Ranks) -> None:
    """Copy replicated weights from the first rank to all others. Every rank calls this."""
    formats = ranks.gather(bytes(span.is_corrected for span in weights))
    if len(set(formats)) == 1:
        ranks.copy(tensor for span in weights for tensor in span.tensors)
        return

    # A switch to a leaner memory mode has converted more tensors on one rank than on another, so go through float32.
    def broadcast(values_n: Vector) -> Vector:
        return np.frombuffer(ranks.broadcast_bytes(values_n.tobytes), np.float32)

    write_pieces((piece, broadcast(values_n)) for piece, values_n in read_pieces(_all_pieces(weights)))


def _pieces_within_chunks(span: TensorSpan, chunk_elements: int) -> Iterator[TensorPiece]:
    """Cut a span into pieces that cross no chunk boundary, whatever its tensor's memory format."""
    tensor = span.tensor
    if tensor.is_contiguous():
        yield from span.pieces(chunk_elements)
        return

    # A tensor in a format such as `channels_last` has no flat view, so each piece is a block of it.
    start = span.start
    while start < span.stop:
        left_in_chunk = chunk_elements - start % chunk_elements
        block = _largest_block(tensor, start - span.start, left_in_chunk)
        stop = start + block.numel()
        yield from TensorSpan(span.name, block, start, stop).pieces(chunk_elements)
        start = stop


def _largest_block(tensor: Tensor, start: int, max_elements: int) -> Tensor:
    """Return the longest slice of a tensor whose elements are consecutive in its flattened form, from `start` on."""
    row_elements = tensor.numel() // len(tensor)
    row, start_in_row = divmod(start, row_elements)
    if start_in_row == 0 and row_elements <= max_elements:
        return tensor[row : row + max_elements // row_elements]
    return _largest_block(tensor[row], start_in_row, max_elements)


def _all_pieces(weights: Sequence[TensorSpan]) -> Iterator[TensorPiece]:
    for span in weights:
        yield from span.pieces()
