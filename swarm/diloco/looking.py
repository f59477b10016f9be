"""Puts a base into a model for a moment, to score it, and then restores the model's own weights."""

from collections.abc import Generator, Sequence
from contextlib import contextmanager

from torch import Tensor, nn

from swarm.diloco.parameters import forget_gathered
from swarm.vector.flatten import Place, put
from swarm.vector.grid import Readable


@contextmanager
def holding(model: nn.Module, weights: Sequence[Place], base_N: Readable) -> Generator[None]:
    """Corrections stay as they are, since no pass reads them. The gradients of corrected weights may be lost."""
    aside = [_put_aside(place) for place in weights]
    try:
        put(base_N, [Place(place.name, place.tensor, place.start, place.stop) for place in weights])
        forget_gathered(model)
        yield
    finally:
        forget_gathered(model)
        for place, before in zip(weights, aside, strict=True):
            place.tensor.copy_(before)


def _put_aside(place: Place) -> Tensor:
    gradient = place.whole.grad if place.is_corrected else None
    if gradient is not None and gradient.dtype == place.tensor.dtype:
        # This takes no memory. Only the built-in trainer has corrections, and it begins each step with new gradients.
        return gradient.copy_(place.tensor)
    return place.tensor.to("cpu", copy=True)  # an accelerator may have no room for the model twice
