"""Scores a model on held-out text in bits per byte, which is comparable between tokenizers and languages."""

import math
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.data.tokens import TextTokenizer
from peers.machine.device import compute_device, is_out_of_memory, release_memory

WINDOWS_AT_ONCE = 16
MAX_SCORED_BYTES = 65_536
"""The held-out text scored for each new base: enough for a figure, without a long wait for the other peers."""
MAX_PIECES = 16
"""The number of pieces that are scored separately. Their spread shows how certain a loss is."""
_MAX_LOGITS = 2**24
"""The maximum number of logits in one scored batch, which take 64 MiB."""


@contextmanager
def evaluating(model: nn.Module) -> Generator[Any]:
    """Put a model in evaluation mode without gradients for the context, and yield the device for its tokens."""
    was_training = model.training
    model.eval()
    try:
        with torch.no_grad():
            yield compute_device(model)
    finally:
        model.train(was_training)


def pieces_of(text: bytes, window: int) -> list[bytes]:
    """Cut the scored beginning of a text into equal pieces of whole windows: as many as possible, up to 16."""
    scored = text[:MAX_SCORED_BYTES]
    size = max(1, len(scored) // window // MAX_PIECES) * window
    count = max(1, min(MAX_PIECES, len(scored) // size))
    return [scored[number * size : (number + 1) * size] for number in range(count)]


def bits_per_byte(
    model: nn.Module, text: bytes, window: int, limit_bytes: int, max_windows: int = WINDOWS_AT_ONCE
) -> float:
    """Return the bits that the model needs per byte of `text`. Lower is better, and a model that knows nothing needs 8.

    The first `limit_bytes` of the text are cut into consecutive windows of `window` bytes that do not overlap; the last
    may be shorter. In each window the first byte is context only. Every later byte is predicted from those before it in
    the window. The result is the sum of -ln p(byte) over all predicted bytes, divided by ln 2 and by their number.
    Probabilities are the softmax over the model's whole vocabulary, in float32, summed in float64.

    Args:
        model: A causal LM with a vocabulary of at least 256, whose `model(input_ids=...)` returns `.logits` [B, L, V].
            It runs in evaluation mode, without gradients, on its own device. Its mode is restored afterwards.

    Raises:
        ValueError: No byte would be predicted.
    """
    if window < 2:
        raise ValueError(f"a window of {window} bytes predicts nothing; it needs at least 2")
    data = torch.tensor(list(text[:limit_bytes]), dtype=torch.uint8)
    if len(data) < 2:
        raise ValueError("the text is too short: at least 2 bytes are needed to predict one")

    nats = 0.0
    predicted = 0
    with evaluating(model) as device:
        for ids_BL in _batches(data, window, max_windows, min_length=2):
            nats += _nats_within_memory(model, ids_BL.to(device=device, dtype=torch.int64))
            predicted += ids_BL[:, 1:].numel()
    return nats / math.log(2) / predicted


def _batches(data: Tensor, window: int, max_windows: int, *, min_length: int) -> Iterator[Tensor]:
    """Yield whole windows as [B, L], a few at a time, and then the rest as one row if it has `min_length` tokens."""
    whole_length = len(data) // window * window
    if whole_length:
        yield from data[:whole_length].view(-1, window).split(max_windows)
    if len(data) - whole_length >= min_length:
        yield data[whole_length:].view(1, -1)


def _nats_within_memory(model: nn.Module, ids_BL: Tensor) -> float:
    """Return the sum of -ln p over the predicted bytes. Windows that do not fit into memory are scored in halves."""
    try:
        return _nats(model(input_ids=ids_BL).logits[:, :-1], ids_BL[:, 1:])
    except (RuntimeError, MemoryError) as error:
        if len(ids_BL) == 1 or not is_out_of_memory(error):
            raise

    # The retry is outside the handler, because the traceback keeps the tensors of the failed attempt alive.
    release_memory()
    return sum(_nats_within_memory(model, half_bL) for half_bL in ids_BL.tensor_split(2))


def _nats(logits_BLV: Tensor, targets_BL: Tensor) -> float:
    """Return the sum of -ln p over the targets."""
    losses = functional.cross_entropy(logits_BLV.float().flatten(0, 1), targets_BL.flatten(), reduction="none")
    return float(losses.cpu().double().sum())  # Apple's GPUs have no float64


def bits_per_byte_of_tokens(
    model: Any, tokenizer: TextTokenizer, boundary: int, text: bytes, window: int, max_windows: int = _MAX_LOGITS
) -> float:
    """Return the bits that a model with a tokenizer needs per byte of UTF-8 text.

    The text's tokens are cut into consecutive windows of `window`. Each token is predicted from `boundary` and the
    tokens before it in its window. So every token costs bits, and the sum covers the whole text. Characters that are
    cut off at either end of `text` are left out and not counted.

    Raises:
        ValueError: The text has no token.
    """
    decoded = text.decode("utf-8", "ignore")
    ids = tokenizer.encode(decoded)
    if not ids:
        raise ValueError("the text is too short: it has no token")

    logits_per_window = window * max(1, tokenizer.size)
    rows = max(1, min(max_windows, _MAX_LOGITS // logits_per_window))
    nats = 0.0
    with evaluating(model) as device:
        for targets_BL in _batches(torch.tensor(ids), window, rows, min_length=1):
            ids_BL = functional.pad(targets_BL, (1, 0), value=boundary).to(device)
            nats += _nats(model(input_ids=ids_BL[:, :-1]).logits, ids_BL[:, 1:])
    return nats / math.log(2) / len(decoded.encode())
