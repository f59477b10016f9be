"""The built-in trainer's part in spot checks: it lists the sequences that it has read, and checks other peers' lists.

A *spot check* tests whether a peer's update comes from the run's public text. With each update, a peer makes a *claim*,
which lists the sequences that it has read. Its update should point in the direction of those sequences' gradients. The
checker computes these at its own current weights, so it loads no Shared Base, and reports their cosines with the
updates to its node (`swarm.node.spot_checks`). Only some chunks of each update are compared.

A few directions dominate the gradients of any text, and would hide one sequence in an update. Gradients are therefore
whitened by the covariances of their rows and columns, in tiles as in Shampoo, and updates are orthogonalised.

Shapes: P checked peers, n checked elements of an update, L tokens, T tiles of R rows and C columns.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import normalize, pad

from peers.data.shards.provided import SequenceStart
from peers.machine.device import NoMemoryError, is_out_of_memory
from peers.training.step import InnerStep
from swarm.chain.run import Run
from swarm.clock import process_s
from swarm.diloco.buffers import vector_by_config
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import MAX_CLAIMED, SpotCheck, SpotCheckFiles
from swarm.vector.flatten import TensorSpan, tensor_spans
from swarm.vector.grid import Vector

_MAX_TILE_SIDE = 128
_DAMPING = 0.01
_COVARIANCE_PASSES = 16
"""The number of sequences that estimate the covariances.

Their gradients are computed a second time for the cosines, because keeping them would take 270 MB.
"""


class SpotChecker:
    """Writes this trainer's claims, and computes spot checks between its steps. Only the first rank has one."""

    def __init__(self, run: Run, step: InnerStep, files: SpotCheckFiles, starts: deque[SequenceStart | None]) -> None:
        """`starts` is the queue to which the sampler appends the position of every sequence that it draws."""
        self._run = run
        self._step = step
        self._files = files
        self._starts = starts
        self._claimed_sequences = 0
        self._current_check: Iterator[None] = iter(())
        """The unfinished spot check. Each item that is taken from it computes one sequence."""

    def claim(self, round_number: int, taken: int) -> None:
        """Write the list of the sequences read since the last claim. Call it before each update.

        Args:
            taken: The number of all sequences that steps have taken so far.
        """
        # `_starts` also holds sequences that were drawn ahead and that no step has taken yet. Those stay in the queue.
        count = min(len(self._starts), taken - self._claimed_sequences)
        starts = [self._starts.popleft() for _ in range(count)]
        self._claimed_sequences = taken

        # Group the sequences by the shard of text that they come from, and by the size of its tokens.
        offsets_by_shard = defaultdict[tuple[str, int, wire.TokenBytes], list[int]](list)
        for shard, token_bytes, offset in islice(filter(None, starts), MAX_CLAIMED):
            offsets_by_shard[*shard, token_bytes].append(offset)
        sequences = tuple(wire.Sequences(*shard, tuple(offsets)) for shard, offsets in offsets_by_shard.items())
        self._files.keep_claim(round_number, wire.Claim(sequences, self._can_check))

    @property
    def _can_check(self) -> bool:
        # A check computes one sequence at a time. Several ranks would all have to join in, and in streamed mode the
        # whole model would be copied to the device for every sequence.
        return self._step.options.ranks.count == 1 and self._step.memory_mode != "streamed"

    def advance(self) -> None:
        """Continue the current spot check between two steps, by at most half a batch so that updates stay on time."""
        if not self._can_check:
            return
        request = self._files.take()
        if request is not None:
            self._current_check = self._check(request)

        try:
            for _ in islice(self._current_check, math.ceil(self._step.rows / 2)):
                pass
        except (NoMemoryError, RuntimeError) as error:
            # A lack of memory only drops this check, and another peer is asked instead.
            if not (isinstance(error, NoMemoryError) or is_out_of_memory(error)):
                raise

    def _check(self, request: SpotCheck) -> Iterator[None]:
        """Compute and write the cosines of one spot check. This generator pauses before each sequence."""
        began_s = process_s()
        pieces = self._find_pieces(request)
        directions_Pn = torch.stack([_direction(pieces, update_n) for update_n in request.updates(self._run)])
        whitenings = [_Whitening() for _ in pieces]
        work_s = process_s() - began_s

        # The first few sequences estimate the covariances by which all gradients are whitened.
        for sequence in request.sequences[:_COVARIANCE_PASSES]:
            yield
            began_s = self._start_timing()
            self._compute_gradient(sequence)
            for whitening, piece in zip(whitenings, pieces, strict=True):
                whitening.add(piece.gradient())
            work_s += process_s() - began_s

        # Each sequence then gets one cosine for each checked peer.
        cosines: list[tuple[float, ...]] = []
        for sequence in request.sequences:
            yield
            began_s = self._start_timing()
            self._compute_gradient(sequence)
            whitened = (whiten(piece.gradient()) for whiten, piece in zip(whitenings, pieces, strict=True))
            cosines_P = (directions_Pn @ _unit_vector(whitened).cpu()).clamp(-1, 1)
            cosines.append(tuple(cosines_P.tolist()))
            work_s += process_s() - began_s

        self._files.keep_cosines(wire.Cosines(request.opened.id, tuple(cosines), work_s))

    def _start_timing(self) -> float:
        """Wait until the device has finished the last step, which must not be timed, and return the time."""
        torch.zeros((), device=self._step.device.kind).item()
        return process_s()

    def _compute_gradient(self, sequence: bytes) -> None:
        """Leave the gradient of one sequence, given as little-endian tokens, in the model's parameters."""
        step = self._step
        token_bytes = len(sequence) // (step.training.sequence_length + 1)
        tokens_L = np.frombuffer(sequence, f"<u{token_bytes}").astype(np.int64)
        # A false claim can name bytes that are no tokens.
        vocabulary_size = step.model.get_input_embeddings().num_embeddings
        step.accumulator.backward(torch.from_numpy(tokens_L % vocabulary_size)[None])

    def _find_pieces(self, request: SpotCheck) -> list[_Piece]:
        """Return the parts of the model's tensors that fall into the checked chunks."""
        named, _ = vector_by_config(self._step.model, self._run.charter.model)
        spans = tensor_spans(named)
        pieces: list[_Piece] = []
        for chunk in request.places(self._run):
            for span in spans:
                start = max(span.start, chunk.start)
                stop = min(span.stop, chunk.stop)
                if start < stop:
                    pieces.append(_Piece(span, start - span.start, stop - span.start))
        return pieces


class _Piece(NamedTuple):
    """The elements of a flattened tensor that belong to one chunk."""

    span: TensorSpan
    start: int
    stop: int

    def tiles(self, values_n: Tensor) -> Tensor:
        """Lay values out like this piece of the tensor, pad them with zeros, and cut them into tiles [T, R, C]."""
        width = self.span.whole.shape[-1] if self.span.whole.ndim else 1
        # A piece may begin and end in the middle of a row, so it is first padded to whole rows.
        matrix = pad(values_n, (self.start % width, -self.stop % width)).view(-1, width)
        rows = _tile_side(len(matrix))
        columns = _tile_side(width)
        matrix = pad(matrix, (0, -width % columns, 0, -len(matrix) % rows))
        return matrix.unfold(0, rows, rows).unfold(1, columns, columns).flatten(0, 1)

    def gradient(self) -> Tensor:
        """Return the tiles of this piece's gradient, which are zeros if it has none."""
        gradient = self.span.whole.grad
        if gradient is None:
            return self.tiles(torch.zeros(self.stop - self.start, device=self.span.whole.device))
        return self.tiles(gradient.reshape(-1)[self.start : self.stop].float())


def _tile_side(length: int) -> int:
    """Return the side of the fewest equal tiles that cover `length`."""
    tiles = math.ceil(length / _MAX_TILE_SIDE)
    return math.ceil(length / tiles)


class _Whitening:
    """Whitens one piece's gradients by the covariances of those that were first given to `add`.

    It works on the gradients' device, because a CPU core would take longer than a GPU's pass.
    """

    def __init__(self) -> None:
        self._rows_TRR = torch.zeros(())
        self._columns_TCC = torch.zeros(())

    def add(self, gradient_TRC: Tensor) -> None:
        unit_TRC = _unit(gradient_TRC)
        self._rows_TRR = self._rows_TRR + unit_TRC @ unit_TRC.mT
        self._columns_TCC = self._columns_TCC + unit_TRC.mT @ unit_TRC

    @cached_property
    def _factors(self) -> tuple[Tensor, Tensor]:
        return _inverse_root(self._rows_TRR), _inverse_root(self._columns_TCC)

    def __call__(self, gradient_TRC: Tensor) -> Tensor:
        left_TRR, right_TCC = self._factors
        return left_TRR @ gradient_TRC @ right_TCC


def _direction(pieces: Sequence[_Piece], update_n: Vector) -> Tensor:
    """Return an update as a unit vector whose tiles are orthogonalised."""
    values = torch.from_numpy(update_n).split([piece.stop - piece.start for piece in pieces])
    tiles = (_unit(piece.tiles(values_n)) for piece, values_n in zip(pieces, values, strict=True))
    return _unit_vector(_inverse_root(x_TRC @ x_TRC.mT) @ x_TRC for x_TRC in tiles)


def _unit(x_TRC: Tensor) -> Tensor:
    """Scale each tile to length 1. A tile that has overflowed becomes zeros."""
    return normalize(x_TRC.flatten(1)).nan_to_num_().view(x_TRC.shape)


def _inverse_root(covariance_TCC: Tensor) -> Tensor:
    """Return the damped inverse square root of each covariance, up to a factor."""
    # Unused embeddings make the covariance singular, so this needs float64, which a GPU may lack.
    values_TC, vectors_TCC = torch.linalg.eigh(covariance_TCC.cpu().double())
    relative_TC = normalize(values_TC.clamp(min=0), p=1) * values_TC.shape[1]  # their mean is 1
    scales_TC = (relative_TC + _DAMPING).rsqrt()
    root_TCC = (vectors_TCC * scales_TC[:, None]).float() @ vectors_TCC.mT.float()
    return root_TCC.to(covariance_TCC.device)


def _unit_vector(tiles: Iterable[Tensor]) -> Tensor:
    """Join tiles into one vector of length 1, in which each tile is weighted by its number of elements."""
    whole_n = torch.cat([_unit(x_TRC).mul_(x_TRC[0].numel() ** 0.5).flatten() for x_TRC in tiles])
    return normalize(whole_n, dim=0, out=whole_n)
