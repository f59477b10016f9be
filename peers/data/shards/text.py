"""Decodes a shard back to text, for runs that use another tokenizer, for scoring, and for people to read."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from peers.data.shards.layout import Shard
from peers.data.shards.manifest import TOKENIZER_FOLDER, read_manifest
from peers.data.tokens import read_tokenizer
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX


def shard_path(tokens: Path) -> Path:
    """Return a shard's path without a suffix, given the path of its file of tokens."""
    return tokens.with_name(tokens.name[: -len(TOKENS_SUFFIX)])


def shard_documents(tokens: Path) -> Iterator[str]:
    """Yield the documents of a shard, given its file of tokens. Raises UsageError, ModelError or DataError."""
    corpus = read_manifest(tokens.parent)
    tokenizer = read_tokenizer(tokens.parent / TOKENIZER_FOLDER)
    shard = Shard(shard_path(tokens))
    if shard.has_conversations:  # as text, their prompts would be trained on
        raise DataError(
            f"{tokens} holds packed conversations, which serve only to train runs with the corpus's tokenizer, "
            "without differential privacy and without other files: give the folder that the corpus was packed from"
        )

    # Older corpora have the separators of plain text as boundary tokens inside a document, so we also cut at those.
    boundary_ends = np.flatnonzero(shard.tokens_T == corpus.boundary) + 1
    bos = tokenizer.bos
    start = 0
    for end in np.union1d(shard.ends_D, boundary_ends).tolist():
        ids = shard.tokens_T[start:end].tolist()
        if shard.tokens_T[end - 1] == corpus.boundary:  # a document that continues in the next shard has none
            ids.pop()
        if ids and ids[0] == bos:
            del ids[0]
        yield tokenizer.tokenizer.decode(ids, skip_special_tokens=False)
        start = end
