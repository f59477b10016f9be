"""Checks a corpus against its manifest: every byte, and every token."""

from collections.abc import Callable
from pathlib import Path

from peers.data.masks import ids_of
from peers.data.shards.layout import Shard
from peers.data.shards.manifest import TOKENIZER_FOLDER, Corpus, ShardEntry, read_manifest, shard_digest
from peers.data.tokenizer import tokenizer_digest_of
from swarm.errors import DataError


def verify_corpus(folder: Path, progress: Callable[[int], None] = lambda _: None) -> Corpus:
    """Checks everything that the manifest says, and returns the manifest.

    Args:
        progress: called with the number of checked tokens.

    Raises:
        UsageError: the folder is no corpus.
        DataError: a file is missing, torn, or differs from the manifest (and which).
    """
    corpus = read_manifest(folder)
    if tokenizer_digest_of(folder / TOKENIZER_FOLDER) != corpus.tokenizer:
        raise DataError(f"{folder / TOKENIZER_FOLDER} is not the tokenizer that the corpus was packed with")
    for entry in corpus.shards:
        _check(folder, corpus, entry)
        progress(entry.tokens)
    return corpus


def _check(folder: Path, corpus: Corpus, entry: ShardEntry) -> None:
    shard = Shard(folder / entry.name)
    try:
        digest = shard_digest(folder, entry.name)
    except OSError as error:
        raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None
    if digest != entry.digest:
        raise DataError(f"{folder / entry.name} was changed after it was packed: take it from its source again")
    counts = len(shard.tokens_T), len(shard.ends_D), shard.count_targets()
    if counts != (entry.tokens, entry.documents, entry.targets):
        raise DataError(f"{folder / entry.name} has not the tokens and documents that the manifest says")
    ids_T = ids_of(shard.tokens_T) if shard.has_conversations else shard.tokens_T
    if entry.tokens and not 0 <= int(ids_T.min()) <= int(ids_T.max()) < corpus.vocabulary:
        raise DataError(f"{folder / entry.name} holds tokens that the tokenizer does not know")
