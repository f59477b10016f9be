"""Reads the held-out sample of each data set in a packed folder: the text on which a peer measures its own score.

The samples of a peer's own copy stay the same when text is added (`pinned.py`).

Shapes: H sequences of L tokens each, plus the one to predict.
"""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.manifest import read_manifest
from peers.data.shards.pinned import chat_sequences, read_pins, text_sequences
from peers.data.shards.sampler import held_out_by_position


@dataclass(frozen=True)
class HeldOutSample:
    """Some sequences of one data set, on which the peer never trains."""

    dataset: str
    language: str
    tokens_HL: NDArray[np.int64]
    """[H, L+1] tokens with the flags of `peers.data.masks`. H is at most 64, and 0 if there is too little text."""


def held_out_samples(corpus_folder: Path, length: int) -> list[HeldOutSample]:
    """Return a sample for each data set, in the manifest's order. The folder is only read.

    Args:
        corpus_folder: a peer's own packed copy, or a corpus from `tapestry corpus pack`.
        length: L, the run's sequence length.

    Raises:
        UsageError: the folder is not a corpus.
        DataError: it is damaged.
    """
    corpus = read_manifest(corpus_folder)
    pins = read_pins(corpus_folder)
    pinned = {sample.dataset: sample.passages for sample in pins.samples}

    samples: list[HeldOutSample] = []
    for index, source in enumerate(corpus.sources):
        if pins.length == length:
            passages = pinned.get(source.name, ())
            sequences = text_sequences(passages, length) + chat_sequences(passages, length)
            tokens_HL = np.array(sequences, np.int64).reshape(-1, length + 1)
        else:
            shards = [corpus_folder / shard.name for shard in corpus.shards if shard.source == index]
            tokens_HL = held_out_by_position(shards, length)
        samples.append(HeldOutSample(source.name, source.language, tokens_HL))
    return samples
