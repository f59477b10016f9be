"""Defines how a model reads text: as bytes, or in the tokens of the checkpoint that the run began from (adopted).

The charter decides, by the tokenizer's digest. The peer's tokenizer folder must have exactly that digest.

When a model of bytes is exported, it gets a tokenizer that `transformers` loads by itself (`peers.data.byte_tokens`).
That adds no token to the model's vocabulary, so an adapter that was trained on the export fits every later Shared Base.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from peers.data.byte_tokens import CHAT_TEMPLATE, END, PAD, byte_tokenizer, byte_vocabulary
from peers.data.portable_tokenizer import make_tokenizer_portable
from peers.data.shards.encoding import ByteEncoding, Encoding, TokenizerEncoding
from peers.data.tokenizer import tokenizer_digest_of
from peers.data.tokens import TextTokenizer, boundary_of, read_tokenizer
from peers.models.scoring import MAX_SCORED_BYTES, WINDOWS_AT_ONCE, bits_per_byte, bits_per_byte_of_tokens, pieces_of
from swarm.charter.model import Model
from swarm.errors import ModelError

Encode = Callable[[bytes], Sequence[int]]


@dataclass(frozen=True)
class Reading:
    """How a run turns text into tokens."""

    folder: Path | None
    """The tokenizer's folder, or None where tokens are bytes."""
    tokenizer: TextTokenizer | None
    """The tokenizer, or None where tokens are bytes."""
    boundary: int
    """The token that ends a document."""
    bos: int | None = None
    """The token before every document, if the charter asks for it."""

    @property
    def encoding(self) -> Encoding:
        """The encoding with which text is packed for this run."""
        return ByteEncoding() if self.tokenizer is None else TokenizerEncoding(self.tokenizer, self.boundary, self.bos)

    def scorer(self, paths: Sequence[Path], window: int) -> Callable[[Any], float] | None:
        """Return a function that scores a model in bits per byte on the beginnings of these files, if there are any."""
        if not paths:
            return None
        beginnings: list[bytes] = []
        for path in paths:
            with path.open("rb") as file:
                beginnings.append(file.read(MAX_SCORED_BYTES // len(paths)))
        return self.text_scorer(b"\n".join(beginnings), window)

    def piecewise_scorer(
        self, text: bytes, window: int, max_windows: int = WINDOWS_AT_ONCE
    ) -> Callable[[Any], Sequence[float]]:
        """Return a function that scores a model in bits per byte on each piece of a text's beginning."""
        scorers = [self.text_scorer(piece, window, max_windows) for piece in pieces_of(text, window)]
        return lambda model: [score(model) for score in scorers]

    def text_scorer(self, text: bytes, window: int, max_windows: int = WINDOWS_AT_ONCE) -> Callable[[Any], float]:
        """Return a function that scores a model in bits per byte on a text, with at most `max_windows` a pass."""
        tokenizer = self.tokenizer
        if tokenizer is None:
            return lambda model: bits_per_byte(model, text, window, MAX_SCORED_BYTES, max_windows)
        first_token = self.boundary if self.bos is None else self.bos
        return lambda model: bits_per_byte_of_tokens(model, tokenizer, first_token, text, window, max_windows)


_AS_BYTES = Reading(folder=None, tokenizer=None, boundary=0)


def read_as(charter_model: Model, config: Any, adopted: str, *, bos: bool = False) -> Reading:
    """Return the way of reading text that a charter names, after checking the peer's tokenizer against it.

    Args:
        config: The model's config in `transformers`.
        adopted: This peer's tokenizer folder, or "" for none.
        bos: The charter's `training.bos`.

    Raises:
        ModelError: The folder is missing, is not needed, or holds another tokenizer.
    """
    digest = charter_model.tokenizer_digest
    if not digest:
        if adopted and not charter_model.checkpoint_digest:
            raise ModelError("this run began from no checkpoint: it needs no adopted model")
        return _AS_BYTES

    if not adopted:
        raise ModelError(
            "this run's tokens are those of the checkpoint it began from: give `join --adopt` the tokenizer's folder"
        )
    folder = Path(adopted)
    if tokenizer_digest_of(folder) != digest:
        raise ModelError(f"the tokenizer in {folder} is not the one this run began with ({digest[:16]}...)")
    tokenizer = read_tokenizer(folder)
    return Reading(folder, tokenizer, boundary_of(config), tokenizer.bos if bos else None)


def write_tokenizer(folder: Path, context_length: int) -> None:
    """Write the tokenizer files for a model of bytes. `context_length` is in tokens."""
    from transformers import PreTrainedTokenizerFast

    wrapped = PreTrainedTokenizerFast(
        tokenizer_object=byte_tokenizer(),
        eos_token=END,
        pad_token=PAD,
        clean_up_tokenization_spaces=False,
        model_max_length=context_length,
        chat_template=CHAT_TEMPLATE,
    )
    wrapped.save_pretrained(folder)
    make_tokenizer_portable(folder)


def reading_of(folder: Path, config: Any) -> Reading:
    """Return the way in which the model in a folder reads text. Raises ModelError."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        vocabulary = json.loads((folder / "tokenizer.json").read_bytes())["model"]["vocab"]
        if vocabulary == byte_vocabulary():  # the tokenizer that `write_tokenizer` writes
            return _AS_BYTES
    return Reading(folder, read_tokenizer(folder), boundary_of(config))


def encoder(reading: Reading) -> Encode:
    """Return a function from text to tokens. Where tokens are not bytes, it skips bytes that are not UTF-8."""
    tokenizer = reading.tokenizer
    if tokenizer is None:
        return list
    return lambda text: tokenizer.encode(text.decode("utf-8", "ignore"))
