"""Reads an adopted checkpoint's tokenizer.

The `tokenizers` library reads the tokenizer from `tokenizer.json`, so that no code of a checkpoint runs.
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

_LEADS = "a0(|"
"""One is put before the rest of a text that was cut, since many tokenizers add a space at the beginning of a text."""


@dataclass(frozen=True)
class TextTokenizer:
    """A tokenizer without its special tokens: their strings are text like any other."""

    tokenizer: "Tokenizer"
    reserved: frozenset[int] = frozenset()
    """Further tokens that no text may become."""

    @property
    def size(self) -> int:
        """The number of tokens, with special ones."""
        return self.tokenizer.get_vocab_size(with_added_tokens=True)

    @property
    def bos(self) -> int | None:
        """The token that the tokenizer puts before every text; None if it puts none."""
        encoded = self.tokenizer.encode("a", add_special_tokens=True)
        return encoded.ids[0] if len(encoded.ids) > 1 and encoded.special_tokens_mask[0] else None

    @cached_property
    def unknown(self) -> int | None:
        """The token for text that the tokenizer lacks; None if it has no such token."""
        model = self.tokenizer.model
        if not hasattr(model, "unk_token"):  # Unigram tells it only in its file
            return json.loads(self.tokenizer.to_str())["model"].get("unk_id")
        return model.unk_token and self.tokenizer.token_to_id(model.unk_token)

    def reserving(self, *tokens: int | None) -> "TextTokenizer":
        """The same tokenizer, in which no text becomes one of these tokens, special or not."""
        return TextTokenizer(self.tokenizer, self.reserved | {token for token in tokens if token is not None})

    def encode(self, text: str) -> list[int]:
        """The tokens of a text, without special tokens around them."""
        return self._as_text(text, self._plainly(text), goes_on=False)

    def encode_all(self, texts: Sequence[str], go_on: Sequence[bool] = ()) -> list[list[int]]:
        """`encode` on all cores. `go_on` tells for each text whether it is the rest of a text that was cut."""
        pairs = list(zip(texts, go_on or [False] * len(texts), strict=True))
        led = [_LEADS[0] + text if goes_on else text for text, goes_on in pairs]
        encoded = zip(pairs, self.tokenizer.encode_batch_fast(led, add_special_tokens=False), strict=True)
        found = [self._behind_lead(text, each.ids) if goes_on else each.ids for (text, goes_on), each in encoded]
        # One look at the whole batch spares nearly all of them a look at each token.
        if not np.isin(
            concatenate_tokens(found), [*self._forbidden, *([] if self.unknown is None else [self.unknown])]
        ).any():
            return found
        return [self._as_text(text, ids, goes_on=goes_on) for (text, goes_on), ids in zip(pairs, found, strict=True)]

    @cached_property
    def _forbidden(self) -> frozenset[int]:
        special = {token for token, added in self.tokenizer.get_added_tokens_decoder().items() if added.special}
        return (self.reserved | special) - {self.unknown}

    @cached_property
    def _unknown_string(self) -> str | None:
        return None if self.unknown is None else self.tokenizer.id_to_token(self.unknown)

    @cached_property
    def _leads(self) -> dict[str, list[int]]:
        return {lead: self._plainly(lead) for lead in (*_LEADS, "")}

    def _plainly(self, text: str) -> list[int]:
        return self.tokenizer.encode(text, add_special_tokens=False).ids

    def _behind_lead(self, text: str, ids: list[int]) -> list[int]:
        """The tokens without those of the first lead. If that has merged with the text, the other leads are tried."""
        for lead, first in self._leads.items():
            ids = ids if lead == _LEADS[0] else self._plainly(lead + text)
            if ids[: len(first)] == first:
                return ids[len(first) :]
        raise AssertionError("the empty lead fits every text")

    def _as_text(self, text: str, ids: list[int], *, goes_on: bool) -> list[int]:
        """The tokens, or others if a forbidden one is among them: the text is then cut inside that token's string.

        The library leaves special tokens alone, but a Unigram model such as T5's also has them among its own pieces.
        """
        unknown = self._unknown_string
        if self._forbidden.isdisjoint(ids) and not (unknown and unknown in text and self.unknown in ids):
            return ids
        found = self.tokenizer.encode(text, add_special_tokens=False)
        spans = [
            (start, end)
            for token, (start, end) in zip(found.ids, found.offsets, strict=True)
            if token in self._forbidden or (token == self.unknown and text[start:end].strip() == unknown)
        ]
        cuts = sorted({(start + end) // 2 for start, end in spans if end - start > 1})
        if not cuts:
            return ids  # a single character cannot be cut
        parts = [text[start:end] for start, end in pairwise([0, *cuts, len(text)])]
        return list(chain.from_iterable(self.encode_all(parts, [goes_on, *[True] * len(cuts)])))


def concatenate_tokens(texts: Sequence[list[int]]) -> NDArray[np.int32]:
    """The tokens of all texts. An unsigned array converts them four times as fast as numpy does."""
    tokens = array("I")
    for ids in texts:
        tokens.fromlist(ids)
    return np.frombuffer(tokens, np.int32)


def read_tokenizer(folder: Path) -> TextTokenizer:
    """The tokenizer of a checkpoint folder. Raises ModelError."""
    from tokenizers import Tokenizer

    path = folder / TOKENIZER_NAME
    try:
        tokenizer = Tokenizer.from_file(str(path))
    except Exception as error:  # noqa: BLE001
        # the library raises a bare Exception for missing and for unreadable files
        raise ModelError(f"{path} cannot be read: {next(iter(str(error).splitlines()), '')}") from None
    tokenizer.no_truncation()
    tokenizer.no_padding()
    tokenizer.encode_special_tokens = True  # as text: "<|endoftext|>" inside a document must not end it
    return TextTokenizer(tokenizer)


def config_of_tokens(vocabulary: int, boundary: int, bos: int | None = None) -> dict[str, int]:
    """The fields about tokens in a new model's config; `boundary_of` reads them."""
    return {"vocab_size": vocabulary, "bos_token_id": boundary if bos is None else bos, "eos_token_id": boundary}


def boundary_of(config: Any) -> int:
    """The token that ends a text for a model, or else the one that begins it; 0 if its config names neither."""
    parts = (config, getattr(config, "text_config", None))
    for named in (getattr(part, key, None) for key in ("eos_token_id", "bos_token_id") for part in parts):
        first = named[0] if isinstance(named, list) and named else named
        if isinstance(first, int) and first >= 0:
            return first
    return 0
