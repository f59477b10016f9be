"""Gives all ranks the first rank's weights, bit for bit."""

from collections.abc import Sequence

import numpy as np

from swarm.diloco.ranks import Ranks
from swarm.vector.flatten import Place, read_pieces, write_pieces


def copy_from_first(weights: Sequence[Place], ranks: Ranks) -> None:
    """Every rank has these weights whole."""
    if len(set(ranks.gather(bytes(place.is_corrected for place in weights)))) == 1:
        ranks.copy(tensor for place in weights for tensor in place.tensors)
        return
    # A step down that waits for memory has converted more tensors on one rank than on another.
    own = read_pieces(piece for place in weights for piece in place.pieces())
    write_pieces((piece, np.frombuffer(ranks.tell(values_n.tobytes), np.float32)) for piece, values_n in own)
