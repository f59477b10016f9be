"""Scores a base in the loop's own model, and then restores the model's weights."""

import math
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager
from statistics import mean

from torch import Tensor, nn

from swarm.diloco.buffers import Buffers
from swarm.diloco.parameters import drop_gathered_weights
from swarm.node.training.messages import Scored
from swarm.vector.flatten import TensorSpan, put
from swarm.vector.grid import Readable


@contextmanager
def temporarily_load(
    model: nn.Module, weights: Sequence[TensorSpan], base_N: Readable, buffers: Buffers | None = None
) -> Generator[nn.Module]:
    """Loads a base into the model, and restores the weights on exit.

    The correction bytes of 24-bit weights stay untouched, because no forward pass reads them. The gradients of such
    weights serve as scratch memory, and may be lost.
    """
    aside = [_put_aside(place) for place in weights]
    try:
        put(base_N, [TensorSpan(place.name, place.tensor, place.start, place.stop) for place in weights])
        drop_gathered_weights(model)
        with (buffers or Buffers()).written():
            yield model
    finally:
        drop_gathered_weights(model)
        for place, before in zip(weights, aside, strict=True):
            place.tensor.copy_(before)


def scored(
    number: int,
    candidate: AbstractContextManager[nn.Module],
    score_pieces: Callable[[nn.Module], Sequence[float]] | None,
    score: Callable[[nn.Module], float] | None,
) -> Scored:
    """Answers the node's request for a candidate base's loss. The base is loaded only if the loop can score it."""
    pieces: tuple[float, ...] = ()
    if score_pieces is not None:
        with candidate as model:
            pieces = tuple(score_pieces(model))
        if not pieces:
            return Scored(number, None)
        loss = mean(pieces)
    elif score is not None:
        with candidate as model:
            loss = float(score(model))
    else:
        return Scored(number, None)
    return Scored(number, loss, pieces=pieces) if math.isfinite(loss) else Scored(number, None, has_diverged=True)


def _put_aside(place: TensorSpan) -> Tensor:
    gradient = place.whole.grad if place.is_corrected else None
    if gradient is not None and gradient.dtype == place.tensor.dtype:
        # This takes no memory. Only the built-in trainer has corrections, and it begins each step with new gradients.
        return gradient.copy_(place.tensor)
    return place.tensor.to("cpu", copy=True)  # an accelerator may have no room for the model twice
