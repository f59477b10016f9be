"""Held-out scoring: bits per byte, one metric for every model and language."""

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
"""Bytes of held-out text scored for each new base: enough for a figure, without a long wait for the other peers."""
MAX_PIECES = 16
"""The spread over these pieces tells how certain a loss is."""
_MAX_LOGITS = 2**24
"""Logits of one scored batch: 64 MiB."""


@contextmanager
def evaluating(model: nn.Module) -> Generator[Any]:
    """Evaluation mode without gradients, until the model's mode is restored. Yields the device for its tokens."""
    was_training = model.training
    model.eval()
    try:
        with torch.no_grad():
            yield compute_device(model)
    finally:
        model.train(was_training)


def pieces_of(text: bytes, window: int) -> list[bytes]:
    """The scored beginning of a text, in equal pieces of whole windows: as many as possible, up to 16."""
    scored = text[:MAX_SCORED_BYTES]
    size = max(1, len(scored) // window // MAX_PIECES) * window
    count = max(1, min(MAX_PIECES, len(scored) // size))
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
    nats, predicted = 0.0, 0
    with evaluating(model) as device:
        for ids_BL in _batches(data, window, at_once, shortest=2):
            nats += _nats_in_memory(model, ids_BL.to(device=device, dtype=torch.int64))
            predicted += ids_BL[:, 1:].numel()
    return nats / math.log(2) / predicted


def _batches(data: Tensor, window: int, at_once: int, *, shortest: int) -> Iterator[Tensor]:
    """Whole windows as [B, L], a few at a time. Then the rest as [1, L'], if it has so many tokens."""
    whole = len(data) // window * window
    yield from data[:whole].view(-1, window).split(at_once) if whole else ()
    if len(data) - whole >= shortest:
        yield data[whole:].view(1, -1)


def _nats_in_memory(model: nn.Module, ids_BL: Tensor) -> float:
    """Sum of -ln p over the predicted bytes. If the windows do not fit into memory, they are scored in halves."""
    try:
        return _nats(model(input_ids=ids_BL).logits[:, :-1], ids_BL[:, 1:])
    except (RuntimeError, MemoryError) as error:
        if len(ids_BL) == 1 or not is_out_of_memory(error):
            raise
    # Outside of the handler: the traceback keeps the tensors of the failed attempt alive.
    release_memory()
    return sum(_nats_in_memory(model, half_bL) for half_bL in ids_BL.tensor_split(2))


def _nats(logits_BLV: Tensor, targets_BL: Tensor) -> float:
    """Sum of -ln p over the targets."""
    losses = functional.cross_entropy(logits_BLV.float().flatten(0, 1), targets_BL.flatten(), reduction="none")
    return float(losses.cpu().double().sum())  # Apple's GPUs have no float64


def bits_per_byte_of_tokens(
    model: Any, words: TextTokenizer, boundary: int, text: bytes, window: int, at_once: int = _MAX_LOGITS
) -> float:
    """The bits that a model needs per byte of UTF-8 text. The figure is comparable between models with different
    tokens.

    The text's tokens are cut into consecutive windows of `window`. Each token is predicted from `boundary` and the
    tokens before it in its window. So every token costs bits, and the sum covers the whole text. Characters that are
    cut off at either end of `text` are left out and not counted.

    Raises:
        ValueError: the text has no token.
    """
    whole = text.decode("utf-8", "ignore")
    ids = words.encode(whole)
    if not ids:
        raise ValueError("the text is too short: it has no token")
    rows = max(1, min(at_once, _MAX_LOGITS // (window * max(1, words.size))))
    nats = 0.0
    with evaluating(model) as device:
        for targets_BL in _batches(torch.tensor(ids), window, rows, shortest=1):
            ids_BL = functional.pad(targets_BL, (1, 0), value=boundary).to(device)
            nats += _nats(model(input_ids=ids_BL[:, :-1]).logits, ids_BL[:, 1:])
    return nats / math.log(2) / len(whole.encode())
