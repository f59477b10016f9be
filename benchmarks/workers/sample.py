"""Generates the vectors that a benchmark averages, and checks that a result is their mean.

The values are standard normal, with a seed for each round, rank and piece. Any peer can therefore compute the exact
mean of a few pieces without holding the other peers' vectors.
"""

import struct
import zlib
from collections.abc import Sequence

import torch

PIECE_ELEMENTS = 65_536


def fill(vector_N: torch.Tensor, *, round_index: int, rank: int) -> None:
    """Overwrite the vector with the values of the peer with this rank in this round."""
    for index, piece in enumerate(vector_N.split(PIECE_ELEMENTS)):
        _fill_piece(piece, round_index=round_index, rank=rank, index=index)


def rms_error(vector_N: torch.Tensor, *, round_index: int, world: int) -> float:
    """Return the root mean square error relative to the true mean of `world` peers, on three of the pieces.

    An exact mean has 0, an 8-bit codec a few per cent, and a vector without averaging about sqrt(world - 1).
    """
    pieces_P: Sequence[torch.Tensor] = vector_N.split(PIECE_ELEMENTS)
    error_energy = 0.0
    true_energy = 0.0
    for index in sorted({0, len(pieces_P) // 2, len(pieces_P) - 1}):
        mean = torch.zeros(pieces_P[index].numel(), dtype=torch.float64)
        for rank in range(world):
            peer_piece = torch.empty(mean.numel())
            _fill_piece(peer_piece, round_index=round_index, rank=rank, index=index)
            mean += peer_piece.double() / world
        error_energy += float((pieces_P[index].double() - mean).square().sum())
        true_energy += float(mean.square().sum())
    return (error_energy / true_energy) ** 0.5


def _fill_piece(piece: torch.Tensor, *, round_index: int, rank: int, index: int) -> None:
    # Hashed, because torch's CPU generator looks at the low 32 bits of a seed only.
    seed = zlib.crc32(struct.pack("=III", round_index, rank, index))
    generator = torch.Generator().manual_seed(seed)
    piece.normal_(generator=generator)
