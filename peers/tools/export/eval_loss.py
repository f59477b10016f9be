"""Cuts text into windows, and measures a model's loss on them as `model(ids, labels=ids)` of transformers does.

No window spans two documents. Each begins with BOS if the tokenizer adds one, and its first token is not scored. The
router's term of a mixture of experts is no part of this loss. A conversation is one window, in the model's chat
template, and only its answers are scored.

Shapes: L tokens of a window, V tokens of the vocabulary.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache

import numpy as np
import torch
from torch.nn import functional

from peers.data.chat import Cause, ChatTemplate, Tally
from peers.data.masks import ids_of, is_target, masked
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.tokens import TextTokenizer
from peers.models.chat_scoring import answer_bytes
from peers.models.loss import IGNORED
from peers.models.reading import Reading
from peers.tools.export.eval_inputs import TextFile
from swarm.errors import DataError, ModelError

_CHARACTERS_PER_TOKEN = 64
"""More than real text has on average. Bounds the part of a huge document that is tokenized."""


@dataclass
class HeldOut:
    """The windows that every model is scored on."""

    windows: list[list[int]]
    """Tokens, with the masks of peers.data.masks."""
    tokens: int = 0
    """Tokens that are scored."""
    bytes: int = 0
    """UTF-8 bytes of those tokens."""
    files: int = 0
    is_cut: bool = False
    """Whether the limit of tokens has left text out."""
    conversations: int = 0
    tally: Tally = field(default_factory=Tally)

    @property
    def remarks(self) -> list[str]:
        """The conversations that are skipped or cut."""
        is_long = any(self.tally.counts[cause] for cause in (Cause.TOO_LONG, Cause.CUT_BEHIND, Cause.CUT_INSIDE))
        return [*self.tally.lines, *(["--sequence-length sets the context"] if is_long else [])]


@dataclass(frozen=True)
class Score:
    loss: float
    """Nats a token."""
    bits_per_byte: float


def held_out(files: Sequence[TextFile], reading: Reading, context: int, most_tokens: int) -> HeldOut:
    """The beginnings of the files, in equal shares of `most_tokens`.

    Raises:
        DataError: a file cannot be read, or there is no token to score.
        ModelError: conversations need a chat template, and the model has none.
    """
    found, template = HeldOut([]), cache(lambda: ChatTemplate(reading.folder))
    if len(files) * context <= most_tokens:  # small files go first, and leave the rest of their share to large ones
        files = sorted(files, key=lambda file: file.path.stat().st_size)
    for number, file in enumerate(files):
        before = found.tokens
        until = min(most_tokens, before + max(context - 1, (most_tokens - before) // (len(files) - number)))
        if has_conversations(file.source):
            _add_conversations(found, file, template(), reading.words, context, until)
        else:
            _add_text(found, file, reading.words, context, until)
        found.files += found.tokens > before
        if found.is_cut and found.tokens == most_tokens:
            break
    if not found.bytes:
        lack = "the text is too short to score: give --text files with some sentences"
        raise DataError("; ".join(found.remarks) or lack)
    return found


def score(model: torch.nn.Module, text: HeldOut, tell: Callable[[int], None]) -> Score:
    """The mean over all scored tokens. `tell` gets the number of tokens done. Raises ModelError."""
    nats, done = 0.0, 0
    with torch.no_grad():
        for window in text.windows:
            tell(done)
            ids_L, is_scored_L = ids_of(torch.tensor(window)), is_target(torch.tensor(window[1:]))
            logits_LV = model(input_ids=ids_L[None], use_cache=False).logits[0]
            targets_L = ids_L[1:].masked_fill(~is_scored_L, IGNORED)
            nats += float(functional.cross_entropy(logits_LV[:-1].float(), targets_L, reduction="sum"))
            done += int(is_scored_L.sum())
    if not math.isfinite(nats):
        raise ModelError("the model's loss is not a finite number: its weights are broken, so take an earlier round")
    return Score(nats / text.tokens, nats / math.log(2) / text.bytes)


def _add_text(found: HeldOut, file: TextFile, words: TextTokenizer | None, context: int, until: int) -> None:
    """Adds windows of a file, until `found` has so many tokens."""
    texts = file.documents(_CHARACTERS_PER_TOKEN * (until - found.tokens + context))
    for ids, ends in (window for text in texts for window in _windows(text, words, context)):
        scored = min(len(ids) - 1, until - found.tokens)
        if scored:
            found.windows.append(ids[: scored + 1])
            found.tokens += scored
            found.bytes += ends[scored] - ends[0]
        if scored < len(ids) - 1:
            found.is_cut = True
            return


def _add_conversations(
    found: HeldOut, file: TextFile, template: ChatTemplate, words: TextTokenizer | None, context: int, until: int
) -> None:
    """The same for conversations, each of which is one window."""
    for row in rows_of(file.source, remarks=file.remarks):
        if isinstance(row, Cause):
            found.tally.add(row)
        elif (tokens := template.encode(row, context, found.tally)) is not None:
            targets = np.flatnonzero(tokens.is_target)
            if scored := min(len(targets), until - found.tokens):
                window_L = masked(tokens.ids, tokens.is_target)[: targets[scored - 1] + 1]
                found.windows.append(window_L.tolist())
                found.tokens += scored
                found.bytes += answer_bytes(window_L, words)
                found.conversations += 1
            if scored < len(targets):
                found.is_cut = True
                return


def _windows(text: str, words: TextTokenizer | None, context: int) -> Iterator[tuple[list[int], list[int]]]:
    """The tokens of each window of a document, and the byte at which each token ends."""
    if words is None:
        ids = list(text.encode())
        ends = list(range(len(ids) + 1))
    else:
        encoded = words.tokenizer.encode(text, add_special_tokens=False)
        ids, ends, at = encoded.ids, [0], 0
        for _, end in encoded.offsets:
            ends.append(ends[-1] + len(text[at:end].encode()))
            at = max(at, end)
    bos = [] if words is None or words.bos is None else [words.bos]
    step = context - len(bos)
    for start in range(0, len(ids), step):
        yield [*bos, *ids[start : start + step]], ends[start + 1 - len(bos) : start + step + 1]
