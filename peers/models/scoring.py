"""Held-out scoring: bits per byte, one metric for every model and language."""

import math
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.machine.compute_device import compute_device
from peers.machine.device import is_out_of_memory, release_memory

WINDOWS_AT_ONCE = 16
MAX_SCORED_BYTES = 65_536
"""Bytes of held-out text scored for each new base: enough for a figure, without a long wait for the other peers."""


MOST_PIECES = 16
"""The spread over these pieces tells how certain a loss is."""


def pieces_of(text: bytes, window: int) -> list[bytes]:
    """The scored beginning of a text, in equal pieces of whole windows: as many as possible, up to 16."""
    scored = text[:MAX_SCORED_BYTES]
    size = max(1, len(scored) // window // MOST_PIECES) * window
    count = max(1, min(MOST_PIECES, len(scored) // size))
    return [scored[number * size : (number + 1) * size] for number in range(count)]


def bits_per_byte(
    model: nn.Module, text: bytes, window: int, limit_bytes: int, at_once: int = WINDOWS_AT_ONCE
) -> float:
    """The bits that the model needs per byte of `text`. Lower is better; a model that knows nothing needs 8.

    The first `limit_bytes` of the text are cut into consecutive windows of `window` bytes that do not overlap; the last
    may be shorter. In each window the first byte is context only. Every later byte is predicted from those before it in
    the window. The result is the sum of -ln p(byte) over all predicted bytes, divided by ln 2 and by their number.
    Probabilities are the softmax over the model's whole vocabulary, in float32, summed in float64.

    Args:
        model: a causal LM; called as `model(input_ids=...)` with int64 [B, L], answers with `.logits` [B, L, V], V >=
            256. Runs in evaluation mode, without gradients, on its own device; its mode is restored.

    Raises:
        ValueError: no byte would be predicted.
    """
    if window < 2:
        raise ValueError(f"a window of {window} bytes predicts nothing; it needs at least 2")
    data = torch.tensor(list(text[:limit_bytes]), dtype=torch.uint8)
    if len(data) < 2:
        raise ValueError("the text is too short: at least 2 bytes are needed to predict one")
    device = compute_device(model)
    was_training = model.training
    model.eval()
    nats = 0.0
    predicted = 0
    try:
        with torch.no_grad():
            for ids_BL in _batches(data, window, at_once):
                ids_BL = ids_BL.to(device=device, dtype=torch.int64)
                nats += _nats_in_memory(model, ids_BL)
                predicted += ids_BL[:, 1:].numel()
    finally:
        model.train(was_training)
    return nats / math.log(2) / predicted


def _batches(data: Tensor, window: int, at_once: int) -> Iterator[Tensor]:
    """Whole windows as [B, L], a few at a time. Then the rest as [1, L'], if a byte of it can be predicted."""
    whole = len(data) // window * window
    yield from data[:whole].view(-1, window).split(at_once)
    if len(data) - whole >= 2:
        yield data[whole:].view(1, -1)


def _nats_in_memory(model: nn.Module, ids_BL: Tensor) -> float:
    """Sum of -ln p over the predicted bytes. If the windows do not fit into memory, they are scored in halves."""
    try:
        return _nats(model(input_ids=ids_BL).logits, ids_BL)
    except (RuntimeError, MemoryError) as error:
        if len(ids_BL) == 1 or not is_out_of_memory(error):
            raise
    # Outside of the handler: the traceback keeps the tensors of the failed attempt alive.
    release_memory()
    return sum(_nats_in_memory(model, half_bL) for half_bL in ids_BL.tensor_split(2))


def _nats(logits_BLV: Tensor, ids_BL: Tensor) -> float:
    """Sum of -ln p over the predicted bytes."""
    losses = functional.cross_entropy(
        logits_BLV[:, :-1].float().flatten(0, 1), ids_BL[:, 1:].flatten(), reduction="none"
    )
    return float(losses.cpu().double().sum())  # Apple's GPUs have no float64
