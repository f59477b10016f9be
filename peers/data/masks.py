"""Stores loss masks and document boundaries in the high bits of a batch's tokens.

A batch therefore stays a single int64 array, and one of plain text has no such bits. There are two flags:

- `NO_TARGET` is set on tokens that the model reads but does not learn to predict, namely prompts and padding.
- `BEGINS` is set on a conversation's first token. The token that ends a document of plain text also ends turns, so it
  cannot show where a conversation ends. A sequence whose first token has this flag marks all its documents in this
  way, and is given no BOS token. One batch may hold sequences of both kinds.

The functions on batches accept numpy arrays and torch tensors alike.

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
    """Return a conversation's tokens with `NO_TARGET` set. The first is never a target, as nothing precedes it."""
    tokens_T = np.where(is_target_T, 0, NO_TARGET).astype(np.uint32) | np.asarray(ids_T, np.uint32)
    tokens_T[:1] |= NO_TARGET
    return tokens_T


def sequence_of(conversations: Iterable[NDArray[np.uint32]], length: int) -> NDArray[np.int64]:
    """Return one sequence of `length` + 1 tokens: conversations from `mask_prompts`, which must fit, then padding."""
    sequence_L = np.full(length + 1, NO_TARGET, np.int64)
    start = 0
    for tokens_T in conversations:
        sequence_L[start : start + len(tokens_T)] = tokens_T
        sequence_L[start] |= BEGINS | NO_TARGET
        start += len(tokens_T)
    sequence_L[start : start + 1] |= BEGINS  # the padding, if there is any, is a document of its own
    return sequence_L


def ids_of(tokens: Any) -> Any:
    """Return the token ids without their flags, as a model takes them."""
    return tokens & (NO_TARGET - 1)


def is_target(tokens: Any) -> Any:
    """Return, for each token, whether its prediction counts in the loss."""
    return tokens & NO_TARGET == 0


def begins_document(tokens_BL: Any) -> Any:
    """Return, for each token, whether it has the flag `BEGINS`."""
    return tokens_BL & BEGINS != 0


def count_targets(tokens_BL: Any) -> Any:
    """Return, as a scalar, the number of tokens over which a batch's loss is averaged."""
    return is_target(tokens_BL[:, 1:]).sum()
