"""Decodes a shard to text: for runs with other tokens, for scores, and for people who want to look."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from peers.data.shards.layout import Shard
from peers.data.shards.manifest import TOKENIZER_FOLDER, read_manifest
from peers.data.tokens import read_tokenizer
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX


def shard_path(tokens: Path) -> Path:
    """A shard's path without its ending, from the path of its tokens."""
    return tokens.with_name(tokens.name[: -len(TOKENS_SUFFIX)])


def shard_documents(tokens: Path) -> Iterator[str]:
    """The documents of the shard with this tokens' file. Raises UsageError, ModelError or DataError."""
    corpus, words = read_manifest(tokens.parent), read_tokenizer(tokens.parent / TOKENIZER_FOLDER)
    shard = Shard(shard_path(tokens))
    if shard.has_conversations:  # as text, their prompts would be trained on
        raise DataError(
            f"{tokens} holds packed conversations, which serve only to train runs with the corpus's tokenizer, "
            "without differential privacy and without other files: give the folder that the corpus was packed from"
        )
    begin, bos = 0, words.bos
    # Older corpora have the separators of plain text as boundary tokens inside a document.
    for end in np.union1d(shard.ends_D, np.flatnonzero(shard.tokens_T == corpus.boundary) + 1).tolist():
        has_boundary = shard.tokens_T[end - 1] == corpus.boundary  # a document that goes on in the next shard has none
        ids = shard.tokens_T[begin : end - 1 if has_boundary else end].tolist()
        yield words.tokenizer.decode(ids[1:] if ids[:1] == [bos] else ids, skip_special_tokens=False)
        begin = end
