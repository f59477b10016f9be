"""Encodes ordinary text with a model's tokenizer, so that the text can never produce a special token.

A document that contains the string "<|endoftext|>" must not end there, so such strings are encoded like any other text.
The `tokenizers` library reads the tokenizer from `tokenizer.json`, which means that no code of a checkpoint runs.
"""

import json
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from peers.data.tokenizer import TOKENIZER_NAME
from swarm.errors import ModelError

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_PREFIXES = "a0(|"
"""Dummy characters to put before a continuation, which is the rest of a text that was cut.

Many tokenizers add a space at the beginning of a text. A continuation must not get one, so it is encoded behind a
prefix whose tokens are then removed.
"""


@dataclass(frozen=True)
class TextTokenizer:
    """A tokenizer that treats the strings of its special tokens as ordinary text."""

    tokenizer: "Tokenizer"
    reserved: frozenset[int] = frozenset()
    """Further tokens that no text may become."""

    @property
    def size(self) -> int:
        """The size of the vocabulary, including special tokens."""
        return self.tokenizer.get_vocab_size(with_added_tokens=True)

    @property
    def bos(self) -> int | None:
        """The token that the tokenizer puts before every text, or None if it puts none."""
        encoding = self.tokenizer.encode("a", add_special_tokens=True)
        if len(encoding.ids) > 1 and encoding.special_tokens_mask[0]:
            return encoding.ids[0]
        return None

    @cached_property
    def unknown(self) -> int | None:
        """The token for text that the vocabulary lacks, or None if there is no such token."""
        model = self.tokenizer.model
        if not hasattr(model, "unk_token"):  # a Unigram model reveals it only in its file
            return json.loads(self.tokenizer.to_str())["model"].get("unk_id")
        return model.unk_token and self.tokenizer.token_to_id(model.unk_token)

    def reserving(self, *tokens: int | None) -> TextTokenizer:
        """Return a tokenizer in which no text becomes one of these tokens either, whether they are special or not."""
        return TextTokenizer(self.tokenizer, self.reserved | {token for token in tokens if token is not None})

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a text, without special tokens around them."""
        return self._avoid_forbidden(text, self._encode_raw(text), is_continuation=False)

    def encode_all(self, texts: Sequence[str], is_continuation: Sequence[bool] = ()) -> list[list[int]]:
        """Encode many texts as `encode` does, on all cores.

        Args:
            is_continuation: for each text, whether it is the rest of a text that was cut. By default none is.
        """
        items = list(zip(texts, is_continuation or [False] * len(texts), strict=True))
        prefixed = [_PREFIXES[0] + text if continues else text for text, continues in items]
        encodings = self.tokenizer.encode_batch_fast(prefixed, add_special_tokens=False)
        all_ids = [
            self._strip_prefix(text, encoding.ids) if continues else encoding.ids
            for (text, continues), encoding in zip(items, encodings, strict=True)
        ]

        # Suspect tokens are rare, so one check of the whole batch nearly always saves checking each text.
        suspects = list(self._forbidden)
        if self.unknown is not None:
            suspects.append(self.unknown)
        if not np.isin(concatenate_tokens(all_ids), suspects).any():
            return all_ids
        return [
            self._avoid_forbidden(text, ids, is_continuation=continues)
            for (text, continues), ids in zip(items, all_ids, strict=True)
        ]

    @cached_property
    def _forbidden(self) -> frozenset[int]:
        """The tokens that no text may become. The unknown token is allowed, because some text has no other."""
        special = {token for token, added in self.tokenizer.get_added_tokens_decoder().items() if added.special}
        return (self.reserved | special) - {self.unknown}

    @cached_property
    def _unknown_string(self) -> str | None:
        return None if self.unknown is None else self.tokenizer.id_to_token(self.unknown)

    @cached_property
    def _prefix_ids(self) -> dict[str, list[int]]:
        return {prefix: self._encode_raw(prefix) for prefix in (*_PREFIXES, "")}

    def _encode_raw(self, text: str) -> list[int]:
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    def _strip_prefix(self, text: str, ids: list[int]) -> list[int]:
        """Remove the tokens of the first prefix from `ids`. If it has merged with the text, try the other prefixes."""
        for prefix, prefix_ids in self._prefix_ids.items():
            if prefix != _PREFIXES[0]:
                ids = self._encode_raw(prefix + text)
            if ids[: len(prefix_ids)] == prefix_ids:
                return ids[len(prefix_ids) :]
        raise AssertionError("the empty prefix fits every text")

    def _avoid_forbidden(self, text: str, ids: list[int], *, is_continuation: bool) -> list[int]:
        """Return `ids`, or if they contain a forbidden token, encode the text again with a cut inside that token.

        The library does not match special tokens in text, but a Unigram model such as T5's also has them among its
        ordinary pieces.
        """
        unknown_string = self._unknown_string
        spells_unknown = unknown_string and unknown_string in text and self.unknown in ids
        if self._forbidden.isdisjoint(ids) and not spells_unknown:
            return ids

        encoding = self.tokenizer.encode(text, add_special_tokens=False)
        spans = [
            (start, end)
            for token, (start, end) in zip(encoding.ids, encoding.offsets, strict=True)
            if token in self._forbidden or (token == self.unknown and text[start:end].strip() == unknown_string)
        ]
        cuts = sorted({(start + end) // 2 for start, end in spans if end - start > 1})
        if not cuts:
            return ids  # a single character cannot be cut

        parts = [text[start:end] for start, end in pairwise([0, *cuts, len(text)])]
        continuations = [is_continuation] + [True] * len(cuts)
        return list(chain.from_iterable(self.encode_all(parts, continuations)))


def concatenate_tokens(texts: Sequence[list[int]]) -> NDArray[np.int32]:
    """Return the tokens of several texts as one array."""
    tokens = array("I")  # an unsigned array converts lists four times as fast as numpy does
    for ids in texts:
        tokens.fromlist(ids)
    return np.frombuffer(tokens, np.int32)


def read_tokenizer(folder: Path) -> TextTokenizer:
    """Load the tokenizer of a checkpoint folder. Raises ModelError."""
    from tokenizers import Tokenizer

    path = folder / TOKENIZER_NAME
    try:
        tokenizer = Tokenizer.from_file(str(path))
    except Exception as error:  # noqa: BLE001
        # The library raises a bare Exception for missing and for unreadable files.
        lines = str(error).splitlines()
        raise ModelError(f"{path} cannot be read: {lines[0] if lines else ''}") from None
    tokenizer.no_truncation()
    tokenizer.no_padding()
    tokenizer.encode_special_tokens = True  # as text: "<|endoftext|>" inside a document must not end it
    return TextTokenizer(tokenizer)


def config_of_tokens(vocabulary: int, boundary: int, bos: int | None = None) -> dict[str, int]:
    """Return the fields of a new model's config that describe its tokens.

    `boundary` is the token that ends a document, and `boundary_of` reads it back.
    """
    return {"vocab_size": vocabulary, "bos_token_id": boundary if bos is None else bos, "eos_token_id": boundary}


def boundary_of(config: Any) -> int:
    """Return the token that separates documents: the config's EOS token, else its BOS token, else 0."""
    sections = (config, getattr(config, "text_config", None))
    for key in ("eos_token_id", "bos_token_id"):
        for section in sections:
            token = getattr(section, key, None)
            if isinstance(token, list) and token:
                token = token[0]
            if isinstance(token, int) and token >= 0:
                return token
    return 0
