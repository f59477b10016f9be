"""The built-in trainer's part in audits: it lists the sequences that it has read, and computes gradients for others.

The gradients are of the trainer's present weights, so no base is loaded (`swarm.node.spot_checks`).

A few directions dominate the gradients of any text, and would hide one sequence in an update. So gradients are
whitened by the covariances of their rows and columns, in tiles as in Shampoo, and updates are orthogonalised.

Shapes: P audited peers, n elements of their parts, L tokens, T tiles of R rows and C columns.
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
from swarm.vector.flatten import TensorSpan, places
from swarm.vector.grid import Vector

_TILE, _DAMPING = 128, 0.01
_COVARIANCE_PASSES = 16
"""So many of an audit's sequences are passed twice, since keeping their gradients would take 270 MB."""


class SpotChecker:
    """Of the first rank."""

    def __init__(self, run: Run, step: InnerStep, files: SpotCheckFiles, starts: deque[SequenceStart | None]) -> None:
        """`starts` gets the place of every sequence that is drawn."""
        self._run, self._step, self._files, self._starts = run, step, files, starts
        self._claimed = 0
        self._work: Iterator[None] = iter(())

    def claim(self, round_number: int, taken: int) -> None:
        """Call it before each update, with the number of all sequences that steps have taken."""
        starts = [self._starts.popleft() for _ in range(min(len(self._starts), taken - self._claimed))]
        self._claimed, by_shard = taken, defaultdict[tuple[str, int, wire.TokenBytes], list[int]](list)
        for shard, token_bytes, at in islice(filter(None, starts), MAX_CLAIMED):
            by_shard[*shard, token_bytes].append(at)
        read = tuple(wire.Sequences(*shard, tuple(found)) for shard, found in by_shard.items())
        self._files.keep_claim(round_number, wire.Claim(read, self._can_audit))

    @property
    def _can_audit(self) -> bool:
        """Ranks would have to pass single sequences together, and streamed layers would travel for each of them."""
        return self._step.options.ranks.count == 1 and self._step.memory_mode != "streamed"

    def advance(self) -> None:
        """Call it between steps. It passes half a batch, so that the trainer's own update stays on time."""
        if not self._can_audit:
            return
        if (audit := self._files.take()) is not None:
            self._work = self._passes(audit)
        try:
            deque(islice(self._work, -(-self._step.rows // 2)), maxlen=0)
        except (NoMemoryError, RuntimeError) as error:  # without memory here, the examiner asks another peer
            if not (isinstance(error, NoMemoryError) or is_out_of_memory(error)):
                raise

    def _passes(self, audit: SpotCheck) -> Iterator[None]:
        step, rows, began_s = self._step, list[tuple[float, ...]](), process_s()
        spans = places(vector_by_config(step.model, self._run.charter.model)[0])
        pieces = [
            _Piece(span, start - span.start, stop - span.start)
            for place in audit.places(self._run)
            for span in spans
            if (start := max(span.start, place.start)) < (stop := min(span.stop, place.stop))
        ]
        directions_Pn = torch.stack([_direction(pieces, update_n) for update_n in audit.updates(self._run)])
        whitenings, first = [_Whitening() for _ in pieces], audit.sequences[:_COVARIANCE_PASSES]
        vocabulary, seconds = step.model.get_input_embeddings().num_embeddings, process_s() - began_s
        for number, data in enumerate(first + audit.sequences):
            yield
            torch.zeros((), device=step.device.kind).item()  # the device may still be at the last step
            began_s = process_s()
            tokens_L = np.frombuffer(data, f"<u{len(data) // (step.training.sequence_length + 1)}").astype(np.int64)
            # A false claim can name bytes that are no tokens.
            step.accumulator.backward(torch.from_numpy(tokens_L % vocabulary)[None])
            pairs = zip(whitenings, map(_Piece.gradient, pieces), strict=True)
            if number < len(first):
                for whitening, gradient_TRC in pairs:
                    whitening.add(gradient_TRC)
            else:
                gradient_n = _unit_vector(whiten(gradient_TRC) for whiten, gradient_TRC in pairs).cpu()
                rows.append(tuple((directions_Pn @ gradient_n).clamp(-1, 1).tolist()))
            seconds += process_s() - began_s
        self._files.keep_cosines(wire.Cosines(audit.opened.id, tuple(rows), seconds))


class _Piece(NamedTuple):
    """The elements of a flattened tensor that lie in one chunk."""

    span: TensorSpan
    start: int
    stop: int

    def tiles(self, values_n: Tensor) -> Tensor:
        """With zeros around the values."""
        width = self.span.whole.shape[-1] if self.span.whole.ndim else 1
        matrix = pad(values_n, (self.start % width, -self.stop % width)).view(-1, width)
        rows, columns = (math.ceil(size / math.ceil(size / _TILE)) for size in matrix.shape)
        matrix = pad(matrix, (0, -width % columns, 0, -len(matrix) % rows))
        return matrix.unfold(0, rows, rows).unfold(1, columns, columns).flatten(0, 1)

    def gradient(self) -> Tensor:
        if (whole := self.span.whole.grad) is None:
            return self.tiles(torch.zeros(self.stop - self.start, device=self.span.whole.device))
        return self.tiles(whole.reshape(-1)[self.start : self.stop].float())


class _Whitening:
    """Of one piece's gradients, on their device: a core would take longer than a GPU's pass. Call `add` first."""

    def __init__(self) -> None:
        self._rows_TRR = self._columns_TCC = torch.zeros(())

    def add(self, gradient_TRC: Tensor) -> None:
        unit_TRC = _unit(gradient_TRC)
        self._rows_TRR = self._rows_TRR + unit_TRC @ unit_TRC.mT
        self._columns_TCC = self._columns_TCC + unit_TRC.mT @ unit_TRC

    @cached_property
    def _factors(self) -> tuple[Tensor, Tensor]:
        return _inverse_root(self._rows_TRR), _inverse_root(self._columns_TCC)

    def __call__(self, gradient_TRC: Tensor) -> Tensor:
        return self._factors[0] @ gradient_TRC @ self._factors[1]


def _direction(pieces: Sequence[_Piece], update_n: Vector) -> Tensor:
    values = torch.from_numpy(update_n).split([piece.stop - piece.start for piece in pieces])
    tiles = map(_unit, map(_Piece.tiles, pieces, values))
    return _unit_vector(_inverse_root(x_TRC @ x_TRC.mT) @ x_TRC for x_TRC in tiles)


def _unit(x_TRC: Tensor) -> Tensor:
    """Each tile at length 1; zeros for one that has overflowed."""
    return normalize(x_TRC.flatten(1)).nan_to_num_().view(x_TRC.shape)


def _inverse_root(covariance_TCC: Tensor) -> Tensor:
    """Up to a factor. Unused embeddings make the covariance singular, so this needs float64, which a GPU may lack."""
    values_TC, vectors_TCC = torch.linalg.eigh(covariance_TCC.cpu().double())
    scales_TC = (normalize(values_TC.clamp(min=0), p=1) * values_TC.shape[1] + _DAMPING).rsqrt()
    return ((vectors_TCC * scales_TC[:, None]).float() @ vectors_TCC.mT.float()).to(covariance_TCC.device)


def _unit_vector(tiles: Iterable[Tensor]) -> Tensor:
    """Each tile weighs by its number of elements."""
    whole_n = torch.cat([_unit(x_TRC).mul_(x_TRC[0].numel() ** 0.5).flatten() for x_TRC in tiles])
    return normalize(whole_n, dim=0, out=whole_n)
