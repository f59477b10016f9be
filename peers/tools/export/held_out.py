"""Cuts held-out text into the token sequences on which `tapestry eval` measures a model's loss.

A *window* is a sequence that the model reads at once. No window spans two documents. Each begins with BOS if the
tokenizer adds one, and its first token is not scored. A conversation is one window, in the model's chat template, and
only its answers are scored. L is the number of tokens in a window.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from peers.data.chat import Cause, ChatTemplate, ConversationTally, ModelCheck
from peers.data.masks import mask_prompts
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.tokens import TextTokenizer
from peers.models.chat_scoring import answer_bytes
from peers.models.reading import Reading
from peers.tools.export.text_file import TextFile
from swarm.errors import DataError

_CHARACTERS_PER_TOKEN = 64
"""More than real text has on average. It limits how much of a huge document is tokenized."""


@dataclass
class HeldOut:
    """The windows of text that every model is scored on."""

    windows: list[list[int]]
    """The tokens of each window. Those of prompts are masked as in `peers.data.masks`."""
    context: int
    """The maximum number of tokens in a window, and in a batch of shorter ones."""
    tokens: int = 0
    """The number of tokens that are scored."""
    bytes: int = 0
    """The size of those tokens in UTF-8."""
    files: int = 0
    """The number of files that contributed a token."""
    is_cut: bool = False
    """Whether the limit on tokens has left some text out."""
    conversations: int = 0
    tally: ConversationTally = field(default_factory=ConversationTally)

    @property
    def remarks(self) -> list[str]:
        """Sentences about the conversations that were skipped or cut."""
        lines = list(self.tally.lines)
        if any(self.tally.counts[cause] for cause in (Cause.TOO_LONG, Cause.CUT_BEHIND, Cause.CUT_INSIDE)):
            lines.append("--sequence-length sets the context")
        return lines


def read_held_out(files: Sequence[TextFile], reading: Reading, context: int, max_tokens: int) -> HeldOut:
    """Read the beginnings of the files as windows of `context` tokens, giving each an equal share of `max_tokens`.

    Args:
        reading: the model's tokenizer and folder. A model without a tokenizer reads bytes.

    Raises:
        DataError: a file cannot be read, or there is no token to score.
        ModelError: conversations need a chat template, and the model has none.
    """
    held_out = HeldOut([], context)
    model_check = ModelCheck(reading.folder)  # gives the readers the model's chat template
    if len(files) * context <= max_tokens:
        # Every file gets a window. Small ones go first, and leave the rest of their share to large ones.
        files = sorted(files, key=lambda file: file.path.stat().st_size)

    for index, file in enumerate(files):
        if file.remarks is not None:
            file.remarks.check = model_check
        tokens_before = held_out.tokens
        equal_share = (max_tokens - tokens_before) // (len(files) - index)
        token_limit = min(max_tokens, tokens_before + max(context - 1, equal_share))  # at least one full window
        if has_conversations(file.source):
            _add_conversations(held_out, file, model_check.template, reading.tokenizer, context, token_limit)
        else:
            _add_text(held_out, file, reading.tokenizer, context, token_limit)
        if held_out.tokens > tokens_before:
            held_out.files += 1
        if held_out.is_cut and held_out.tokens == max_tokens:
            break

    if not held_out.bytes:
        too_short = "the text is too short to score: give --text files with some sentences"
        raise DataError("; ".join(held_out.remarks) or too_short)
    return held_out


def _add_text(
    held_out: HeldOut, file: TextFile, tokenizer: TextTokenizer | None, context: int, token_limit: int
) -> None:
    """Add windows from a file of documents, until `held_out` has `token_limit` tokens."""
    max_characters = _CHARACTERS_PER_TOKEN * (token_limit - held_out.tokens + context)
    for document in file.documents(max_characters):
        for ids, end_offsets in _split_into_windows(document, tokenizer, context):
            scorable = len(ids) - 1  # nothing predicts the first token
            scored = min(scorable, token_limit - held_out.tokens)
            if scored:
                held_out.windows.append(ids[: scored + 1])
                held_out.tokens += scored
                held_out.bytes += end_offsets[scored] - end_offsets[0]
            if scored < scorable:
                held_out.is_cut = True
                return


def _add_conversations(
    held_out: HeldOut,
    file: TextFile,
    template: ChatTemplate,
    tokenizer: TextTokenizer | None,
    context: int,
    token_limit: int,
) -> None:
    """Add one window for each conversation in a file, until `held_out` has `token_limit` tokens."""
    for row in rows_of(file.source, remarks=file.remarks):
        if isinstance(row, Cause):
            held_out.tally.add(row, file=file.source.name)
            continue
        tokens = template.encode(row, context, held_out.tally)
        if tokens is None:
            continue

        answer_positions = np.flatnonzero(tokens.is_target)
        scored = min(len(answer_positions), token_limit - held_out.tokens)
        if scored:
            window_L = mask_prompts(tokens.ids, tokens.is_target)[: answer_positions[scored - 1] + 1]
            held_out.windows.append(window_L.tolist())
            held_out.tokens += scored
            held_out.bytes += answer_bytes(window_L, tokenizer)
            held_out.conversations += 1
        if scored < len(answer_positions):
            held_out.is_cut = True
            return


def _split_into_windows(
    text: str, tokenizer: TextTokenizer | None, context: int
) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the tokens of each window of a document, with the byte offset at which each of them ends."""
    # Token i covers the bytes from offsets[i] to offsets[i + 1].
    if tokenizer is None:
        ids = list(text.encode())
        offsets = list(range(len(ids) + 1))
    else:
        encoded = tokenizer.tokenizer.encode(text, add_special_tokens=False)
        ids = encoded.ids
        offsets = [0]
        characters_done = 0
        for _, end in encoded.offsets:
            offsets.append(offsets[-1] + len(text[characters_done:end].encode()))
            characters_done = max(characters_done, end)

    bos = [] if tokenizer is None or tokenizer.bos is None else [tokenizer.bos]
    step = context - len(bos)
    for start in range(0, len(ids), step):
        # BOS has no bytes, so it ends where the window's first token begins.
        end_offsets = offsets[start + 1 - len(bos) : start + step + 1]
        yield [*bos, *ids[start : start + step]], end_offsets
