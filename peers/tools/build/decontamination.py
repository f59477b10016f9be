"""Keeps the text that the member's peer holds out (`held_out_part.py`) out of a build's training.

The peer has that text as tokens, whereas a build reads the member's files, which may have been renamed or added to. The
text is therefore recognised by its content, in the usual way of decontaminating training data:

- From plain text, every passage of 100 bytes that the held-out text also has is cut out (Lee et al., arXiv 2107.06499).
- A conversation or preference pair is left out if its prompt and answer are those of a held-out conversation, or if
  an answer has such a passage. The peer reads a row that has both a text and a conversation as plain text.

Shapes: H sequences of L tokens each, plus the token to predict; T tokens of a document; S bytes of text.
"""

import unicodedata
from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from peers.data.chat import ChatTemplate, Conversation
from peers.data.masks import BEGINS, begins_document, ids_of, is_target
from peers.data.text import Text
from peers.models.reading import Reading
from peers.tools.build.jobs import HeldOutPart

_PASSAGE_BYTES = 100
"""Shorter passages recur by chance, and cutting them out would keep the model from learning common phrases."""


class HeldOutFilter:
    """Recognises the held-out text in a stage's data."""

    def __init__(self, part: HeldOutPart, reading: Reading) -> None:
        self._reading = reading
        tokens_HL = np.array(part.sequences, np.int64)
        has_conversations_H = begins_document(tokens_HL[:, 0])
        self._sequence_tokens = tokens_HL.shape[1]

        # A token has at least one byte, so even a very short sequence has one passage.
        self._passage_bytes = min(_PASSAGE_BYTES, self._sequence_tokens)
        self._passage_hashes: set[int] = set()
        for sequence_L in tokens_HL[~has_conversations_H]:
            for spelling in _spellings(sequence_L, reading):
                self._passage_hashes.update(self._hash_passages(spelling))

        self._conversations_by_prompt = defaultdict[tuple[int, ...], list[list[int]]](list)
        for sequence_L in tokens_HL[has_conversations_H]:
            for conversation_T in _split_conversations(sequence_L):
                ids: list[int] = ids_of(conversation_T).tolist()
                prompt_tokens = int(np.argmax(is_target(conversation_T)))
                self._conversations_by_prompt[tuple(ids[:prompt_tokens])].append(ids)

    def read_allowed(self, text: Text, start: int, size_bytes: int) -> bytes:
        """Return the part of `text.read(start, size_bytes)` that belongs to no held-out passage."""
        # A passage may begin before the wanted bytes, or end after them.
        bytes_before = min(start, self._passage_bytes)
        surroundings = text.read(start - bytes_before, bytes_before + size_bytes + self._passage_bytes)
        is_allowed_S = np.ones(len(surroundings), np.bool_)
        for offset, passage_hash in enumerate(self._hash_passages(surroundings)):
            if passage_hash in self._passage_hashes:
                is_allowed_S[offset : offset + self._passage_bytes] = False

        wanted = slice(bytes_before, bytes_before + size_bytes)
        return np.frombuffer(surroundings, np.uint8)[wanted][is_allowed_S[wanted]].tobytes()

    def has_conversation(self, conversation: Conversation) -> bool:
        """Return whether a conversation is held out. Raises ModelError if it needs a template that the model lacks."""
        answers = (conversation.turns[index]["content"] for index in conversation.answers)
        if self._passage_hashes and any(map(self._has_passage, answers)):
            return True
        if not self._conversations_by_prompt:
            return False
        tokens = self._template.encode(conversation, self._sequence_tokens)
        if tokens is None:
            return False
        prompt = tuple(tokens.ids[: tokens.is_target.index(True)])
        # The peer has dropped what follows the last answer.
        return any(tokens.ids[: len(ids)] == ids for ids in self._conversations_by_prompt.get(prompt, ()))

    @cached_property
    def _template(self) -> ChatTemplate:
        return ChatTemplate(self._reading.folder)

    def _has_passage(self, text: str) -> bool:
        return not self._passage_hashes.isdisjoint(self._hash_passages(text.encode("utf-8", "replace")))

    def _hash_passages(self, text: bytes) -> Iterator[int]:
        """Yield a hash of the passage at each offset. The passages themselves would take several times the memory."""
        for offset in range(len(text) - self._passage_bytes + 1):
            yield hash(text[offset : offset + self._passage_bytes])


def _spellings(sequence_L: NDArray[np.int64], reading: Reading) -> set[bytes]:
    """Return the texts that may have given a sequence of plain text, as a stage would read them from the files."""
    if reading.tokenizer is None:
        return {sequence_L.astype(np.uint8).tobytes()}

    documents: list[str] = []
    for document_T in np.split(sequence_L, np.flatnonzero(sequence_L == reading.boundary)):
        documents.append(reading.tokenizer.tokenizer.decode(document_T[document_T != reading.boundary].tolist()))
    # A document ended with its file or row, or at a separator such as "<|endoftext|>" inside a file.
    texts = {"\n".join(documents), reading.encoding.separator.join(documents)}
    # Many tokenizers compose letters with their accents, which a file may have as separate characters.
    texts |= {unicodedata.normalize("NFD", text) for text in texts}
    return {text.encode() for text in texts}


def _split_conversations(sequence_L: NDArray[np.int64]) -> list[NDArray[np.int64]]:
    """Return the conversations in a sequence with their loss masks, and without the padding after them."""
    starts = np.flatnonzero(begins_document(sequence_L))
    return [part_T for part_T in np.split(sequence_L & ~BEGINS, starts[1:]) if is_target(part_T).any()]
