"""Evaluates a base in the loop's own model, and restores the model's weights afterwards.

A *base* is a version of the model that all peers share, as one flat vector. `SwarmOptimizer` needs this to vote on the
quality of a candidate base, and for `evaluate_base`. Reusing the model saves the device memory of a second one.

To save memory, the built-in trainer may keep *corrected* weights of 24 bits: a bfloat16 tensor, and beside it one
*correction byte* of further precision for each weight (`swarm.vector.corrected`).
"""

import math
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager
from statistics import mean

from torch import Tensor, nn

from swarm.diloco.buffers import Buffers
from swarm.diloco.parameters import drop_gathered_weights
from swarm.node.training.messages import Scored
from swarm.vector.flatten import TensorSpan, write_spans
from swarm.vector.grid import Readable


@contextmanager
def temporarily_load(
    model: nn.Module, weights: Sequence[TensorSpan], base_N: Readable, buffers: Buffers | None = None
) -> Generator[nn.Module]:
    """Load a base into the model for the duration of a `with` block.

    Correction bytes stay untouched, because no forward pass reads them. The gradients of corrected weights serve as
    scratch memory, and may be lost.
    """
    if buffers is None:
        buffers = Buffers()
    backups = [_back_up(span) for span in weights]
    try:
        without_corrections = [TensorSpan(span.name, span.tensor, span.start, span.stop) for span in weights]
        write_spans(base_N, without_corrections)
        drop_gathered_weights(model)  # FSDP would otherwise reuse the old weights that it has gathered
        with buffers.temporarily_written():  # gives the model the shared values of buffers such as BatchNorm's
            yield model
    finally:
        drop_gathered_weights(model)
        for span, backup in zip(weights, backups, strict=True):
            span.tensor.copy_(backup)


def score_candidate(
    request_number: int,
    candidate: AbstractContextManager[nn.Module],
    score_pieces: Callable[[nn.Module], Sequence[float]] | None,
    score: Callable[[nn.Module], float] | None,
) -> Scored:
    """Return the answer to the node's request for the loss of a candidate base.

    Args:
        request_number: The number of the node's request.
        candidate: Loads the base into the model. It is entered only if the loop has a way to score it.
        score_pieces: Returns a loss for each piece of the held-out data. It takes precedence over `score`.
        score: Returns a single loss.
    """
    abstention = Scored(request_number, None)
    piece_losses: tuple[float, ...] = ()
    if score_pieces is not None:
        with candidate as model:
            piece_losses = tuple(score_pieces(model))
        if not piece_losses:
            return abstention
        loss = mean(piece_losses)
    elif score is not None:
        with candidate as model:
            loss = float(score(model))
    else:
        return abstention

    if not math.isfinite(loss):
        return Scored(request_number, None, has_diverged=True)
    return Scored(request_number, loss, pieces=piece_losses)


def _back_up(span: TensorSpan) -> Tensor:
    """Return a copy of a tensor's current values, without using any more device memory."""
    gradient = span.whole.grad if span.is_corrected else None  # `whole` is the parameter that the span belongs to
    if gradient is not None and gradient.dtype == span.tensor.dtype:
        # Only the built-in trainer has corrections, and it begins each step with new gradients.
        return gradient.copy_(span.tensor)
    return span.tensor.to("cpu", copy=True)
