"""Reads the part of a peer's own text that it holds out from training, for `tapestry eval` without `--text`.

These are the sequences on which the peer measures the held-out loss that it shows. They come from its packed copy of
the text (`peers.data.shards.own`), so they are already in the run's tokens.

Shapes: H sequences of L tokens each, plus the token to predict; T tokens of one window.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from peers.data.masks import BEGINS, begins_document, is_target
from peers.data.shards.held_out import what_is_held_out
from peers.data.shards.own import find_copy, read_held_out_sequences
from swarm.charter import files
from swarm.errors import DataError, PolicyError, UsageError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sandbox.levels import NONE
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.sovereignty.reasons import Reason

if TYPE_CHECKING:
    from peers.models.reading import Reading
    from peers.tools.export.held_out import HeldOut

_OTHER_TEXT = "give --text with text that the run has not trained on, --tasks, or both"


@dataclass(frozen=True)
class PeerText:
    """The sequences that a peer holds out."""

    tokens_HL: NDArray[np.int64]
    has_bos: bool
    """Whether the run begins every sequence with the BOS token."""


def find_peer_text(argument: str) -> PeerText:
    """Return the held-out text of the peer whose state folder, or a model folder in it, the argument names.

    Raises:
        UsageError: The argument is neither, or the peer has no packed copy.
        PolicyError: The text may be read only in a sandbox.
        DataError: The copy is damaged, or too short for any of it to be held out.
    """
    state = _state_folder(Path(argument))
    if state is None:
        raise UsageError(f"nothing to score on: name a peer's state folder for its held-out text, or {_OTHER_TEXT}")
    copy = find_copy(state)
    if copy is None:
        raise UsageError(
            f"nothing to score on: {state} has no packed copy of a text, which only the built-in trainer makes, and "
            f"not under differential privacy; {_OTHER_TEXT}"
        )
    isolation = read_policy(copy / POLICY_NAME).isolation
    if isolation != NONE:
        cause = f"the peer's text needs isolation {isolation}, and `tapestry eval` has no sandbox"
        raise PolicyError(f"{cause}: {_OTHER_TEXT}", Reason.ISOLATION_TOO_LOW)

    training = files.read(state / CHARTER_NAME).charter.training
    tokens_HL = read_held_out_sequences(copy, training.sequence_length)
    if not len(tokens_HL):
        raise DataError(f"the peer holds out no text: {what_is_held_out(training.sequence_length)}; {_OTHER_TEXT}")
    return PeerText(tokens_HL, training.bos)


def _state_folder(path: Path) -> Path | None:
    try:
        candidates = (path, path.absolute().parent) if path.is_dir() else ()
        return next((folder for folder in candidates if (folder / CHARTER_NAME).is_file()), None)
    except OSError:  # An invite is too long for a file name.
        return None


def read_peer_text(text: PeerText, reading: "Reading", context: int, max_tokens: int) -> "HeldOut":
    """Cut the sequences into windows of at most `context` tokens, of which at most `max_tokens` are scored."""
    from peers.models.chat_scoring import answer_bytes  # These two import torch.
    from peers.tools.export.held_out import HeldOut

    bos = reading.tokenizer.bos if text.has_bos and reading.tokenizer else None
    held_out = HeldOut([], context)
    for window_T, is_conversation in _windows(text.tokens_HL, context, bos):
        target_positions = 1 + np.flatnonzero(is_target(window_T[1:]))
        scored = min(len(target_positions), max_tokens - held_out.tokens)
        if scored:
            scored_T = window_T[: target_positions[scored - 1] + 1]
            held_out.windows.append(scored_T.tolist())
            held_out.tokens += scored
            held_out.bytes += answer_bytes(scored_T[1:], reading.tokenizer)
            held_out.conversations += is_conversation
        if scored < len(target_positions):
            held_out.is_cut = True
            break
    if not held_out.bytes:
        raise DataError(f"no held-out text fits into {context:,} tokens: raise --sequence-length or --max-tokens")
    return held_out


def _windows(tokens_HL: NDArray[np.int64], context: int, bos: int | None) -> Iterator[tuple[NDArray[np.int64], bool]]:
    """Yield each window, and whether it is a conversation. Those get a window each, and are cut at its end."""
    for sequence_L in tokens_HL:
        starts = np.flatnonzero(begins_document(sequence_L))
        if len(starts):
            for conversation_T in np.split(sequence_L & ~BEGINS, starts[1:]):
                yield conversation_T[:context], True
            continue
        for start in range(0, len(sequence_L), context):
            window_T = sequence_L[start : start + context].copy()
            if bos is not None:
                window_T[0] = bos
            yield window_T, False
