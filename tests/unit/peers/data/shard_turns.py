"""Writes a shard (a file of tokens) together with the `Turn` by which a node tells its trainer to read it."""

from pathlib import Path

import numpy as np

from peers.data.shards.layout import ShardWriter
from swarm.corpora.mailbox import Turn

CORPUS_ID = "c"


def make_shard_turn(folder: Path, number: int, epoch: int = 0, tokens: int = 200) -> Turn:
    """Return the turn for a shard in which every token equals `number`. Write the shard unless it exists."""
    stem = folder / f"shard-{number}"
    tokens_file = folder / f"shard-{number}.tokens.bin"
    if not tokens_file.exists():
        writer = ShardWriter(stem, "int32")
        writer.add(np.full(tokens, number), ends_document=True)
        writer.close()
    return Turn(epoch=epoch, shard=(CORPUS_ID, number), path=str(tokens_file))
