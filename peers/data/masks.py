"""Masks that travel inside a batch: high bits of its tokens. A batch stays one int64 array, and plain text has none.

A token with `NO_TARGET` is read, and not predicted: prompts and padding. `BEGINS` marks a conversation's first token.
The token that ends a document of plain text also ends turns, so it cannot tell where conversations end. A sequence that
begins with `BEGINS` therefore marks all its documents itself, and is given no BOS. One batch may hold both kinds.

The functions on batches take arrays of numpy and tensors of torch alike.

Shapes: B sequences of L tokens each, plus the token to predict; T tokens of one conversation.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

NO_TARGET = 2**31
"""Shards of conversations store this bit too."""
BEGINS = 2**32


def mask_prompts(ids_T: Sequence[int] | NDArray[Any], is_target_T: Sequence[bool] | NDArray[Any]) -> NDArray[np.uint32]:
    """One conversation's tokens. The first is never a target, since nothing stands before it."""
    tokens_T = np.where(is_target_T, 0, NO_TARGET).astype(np.uint32) | np.asarray(ids_T, np.uint32)
    tokens_T[:1] |= NO_TARGET
    return tokens_T


def sequence_of(conversations: Iterable[NDArray[np.uint32]], length: int) -> NDArray[np.int64]:
    """[L+1] tokens: conversations from `mask_prompts`, and padding behind them. They must fit; `length` is L."""
    sequence_L = np.full(length + 1, NO_TARGET, np.int64)
    at = 0
    for tokens_T in conversations:
        sequence_L[at : at + len(tokens_T)] = tokens_T
        sequence_L[at] |= BEGINS | NO_TARGET
        at += len(tokens_T)
    sequence_L[at : at + 1] |= BEGINS
    return sequence_L


def ids_of(tokens: Any) -> Any:
    """The tokens as a model takes them."""
    return tokens & (NO_TARGET - 1)


def is_target(tokens: Any) -> Any:
    return tokens & NO_TARGET == 0


def begins_document(tokens_BL: Any) -> Any:
    return tokens_BL & BEGINS != 0


def count_targets(tokens_BL: Any) -> Any:
    """The number [] of tokens that a loss is the mean of."""
    return is_target(tokens_BL[:, 1:]).sum()
