"""Pins the held-out samples of a peer's packed copy (`pinned.py`), and keeps those of the copy that it replaces.

A passage stays in a data set's sample only while that data set has its text, so a sample never outlives its text or its
label. A data set that inherits no sample gets the one that `held_out.py` chooses.

Shapes: L tokens of a sequence, plus the one to predict; T tokens of a passage.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from peers.data.masks import BEGINS, begins_document, ids_of, is_target
from peers.data.shards.encoding import Encoding
from peers.data.shards.layout import Shard
from peers.data.shards.manifest import Corpus, read_manifest
from peers.data.shards.passage_search import JoinedShards, PassageSearch
from peers.data.shards.pieces import OnProgress
from peers.data.shards.pinned import (
    Passage,
    PinnedSample,
    Pins,
    Span,
    chat_sequences,
    decode_tokens,
    encode_tokens,
    text_sequences,
)
from peers.data.shards.sampler import PackedSampler, TooShortError

_MIN_CONTENT_TOKENS = 64
"""A sequence may have only a word of a document, which takes some context to be recognised."""

_Places = dict[bytes, list[tuple[str, Span]]]
"""Where one data set has passages: the shards' names and the spans, by the passages' content."""


def pin_samples(folder: Path, earlier: Pins, encoding: Encoding, progress: OnProgress) -> Pins:
    """Return the pins for a packed folder that has none. Raises DataError.

    Args:
        earlier: the samples to keep, if any, with the run's encoding and sequence length.
    """
    corpus = read_manifest(folder)
    places_by_dataset = _find_passages(folder, corpus, earlier, encoding, progress)

    samples: list[PinnedSample] = []
    inherited_contents: set[bytes] = set()
    for index, source in enumerate(corpus.sources):
        entries = [shard for shard in corpus.shards if shard.source == index]
        names = tuple(shard.name for shard in entries)
        inherited = _inherit(source.name, sum(shard.tokens for shard in entries), places_by_dataset, earlier)
        inherited_contents.update(passage.content for passage in inherited)
        passages = inherited or tuple(_choose([folder / name for name in names], earlier.length, encoding))
        if inherited:
            may_be_trained_on = any(old.may_be_trained_on and inherited[0] in old.passages for old in earlier.samples)
        else:
            may_be_trained_on = source.name in earlier.datasets
        if passages:
            sample = PinnedSample(
                dataset=source.name,
                shards=names,
                passages=passages,
                is_inherited=bool(inherited),
                may_be_trained_on=may_be_trained_on,
            )
            samples.append(sample)

    # Training skips a passage in all data sets, because a copy of it may have been added to any of them.
    spans_by_shard = defaultdict[str, set[Span]](set)
    for places in places_by_dataset.values():
        for content in inherited_contents & places.keys():
            for name, span in places[content]:
                spans_by_shard[name].add(span)
    skipped = {name: tuple(sorted(spans)) for name, spans in sorted(spans_by_shard.items())}
    datasets = tuple(sorted({*earlier.datasets, *(source.name for source in corpus.sources)}))
    return msgspec.structs.replace(earlier, samples=tuple(samples), skipped=skipped, datasets=datasets)


def describe_changes(earlier: Pins, pins: Pins) -> Iterator[str]:
    """Yield a sentence for each data set whose sample has changed."""
    passages_before = {sample.dataset: sample.passages for sample in earlier.samples}
    for sample in pins.samples:
        if sample.may_be_trained_on and sample.dataset not in passages_before:
            yield f"data set {sample.dataset} has a new held-out sample, which earlier rounds may have trained on"
        if passages_before.get(sample.dataset, sample.passages) == sample.passages:
            continue
        basis = "the rest of it" if sample.is_inherited else "other text, which earlier rounds may have trained on"
        yield f"held-out text of data set {sample.dataset} was changed or removed, so its score starts anew on {basis}"


def _find_passages(
    folder: Path, corpus: Corpus, pins: Pins, encoding: Encoding, progress: OnProgress
) -> dict[str, _Places]:
    """Return where each of a corpus's data sets has the pinned passages."""
    passages = [passage for sample in pins.samples for passage in sample.passages]
    places_by_dataset: dict[str, _Places] = {source.name: {} for source in corpus.sources}
    for is_chat in (False, True):
        contents = [passage.content for passage in passages if passage.is_conversation == is_chat]
        search = PassageSearch(contents, encoding)
        for source, places in enumerate(places_by_dataset.values()):
            entries = [shard for shard in corpus.shards if shard.source == source and bool(shard.targets) == is_chat]
            shards = JoinedShards([folder / shard.name for shard in entries], [shard.tokens for shard in entries])
            for content, span in search.find(shards, progress):
                parts = [(entries[index].name, part) for index, part in shards.split(*span)]
                places.setdefault(content, []).extend(parts)
    return places_by_dataset


def _inherit(dataset: str, dataset_tokens: int, places: dict[str, _Places], earlier: Pins) -> tuple[Passage, ...]:
    """Return what a data set still has of its own sample, or else what has moved to it, as by a new name."""
    own_first = sorted(earlier.samples, key=lambda sample: sample.dataset != dataset)
    for sample in own_first:
        contents = set(places[dataset])
        if sample.dataset != dataset:
            contents.difference_update(places.get(sample.dataset, ()))
        passages = tuple(passage for passage in sample.passages if passage.content in contents)
        sequences = text_sequences(passages, earlier.length) + chat_sequences(passages, earlier.length)
        # If little else is left of the data set, the peer needs this text for training.
        sample_tokens = sum(len(decode_tokens(passage.scored)) for passage in passages)
        if sequences and 2 * sample_tokens <= dataset_tokens:
            return passages
    return ()


def _choose(shards: Sequence[Path], length: int, encoding: Encoding) -> Iterator[Passage]:
    """Yield the passages of the sample that one data set's shards hold out by position."""
    try:
        text_places, conversations = PackedSampler(shards, 1, length, seed=0).choose_held_out()
    except TooShortError:
        return

    open_shard = lru_cache(1)(Shard)
    for path, offsets_L in text_places:
        yield from _text_passages(open_shard(path), offsets_L, encoding)
    for number, sequence_L in enumerate(conversations):
        starts = np.flatnonzero(begins_document(sequence_L))
        for tokens_T in np.split(sequence_L & ~BEGINS, starts[1:]):
            if is_target(tokens_T).any():  # otherwise it is the padding
                content = encode_tokens(ids_of(tokens_T))
                yield Passage(scored=encode_tokens(tokens_T), content=content, chat_sequence=number)


def _text_passages(shard: Shard, offsets_L: NDArray[np.int64], encoding: Encoding) -> Iterator[Passage]:
    """Yield a passage for each document of the sequence whose tokens are at these offsets."""
    documents_L = np.searchsorted(shard.ends_D, offsets_L, side="right")
    for document in np.unique(documents_L).tolist():
        offsets_T = offsets_L[documents_L == document]

        # The special tokens around a document are not searched for, because added text moves them.
        text_start = int(shard.ends_D[document - 1]) if document else 0
        text_end = int(shard.ends_D[document])
        if shard.tokens_T[text_start] == encoding.bos:
            text_start += 1
        if shard.tokens_T[text_end - 1] == encoding.boundary:
            text_end -= 1

        # Take the context from after the passage if possible, because that is held out too.
        start = max(text_start, min(int(offsets_T[0]), text_end - _MIN_CONTENT_TOKENS))
        end = min(text_end, max(int(offsets_T[-1]) + 1, start + _MIN_CONTENT_TOKENS))
        yield Passage(scored=encode_tokens(shard.tokens_T[offsets_T]), content=encode_tokens(shard.tokens_T[start:end]))
