"""Builds a peer's turn at the run's shards."""

from pathlib import Path

import numpy as np

from peers.data.shards.layout import ShardWriter
from swarm.corpora.mailbox import Turn

TOKENS = 200


def turn(folder: Path, number: int, epoch: int = 0, tokens: int = TOKENS) -> Turn:
    """Makes a shard whose tokens identify its number."""
    path = folder / f"shard-{number}"
    if not path.with_name(f"{path.name}.tokens.bin").exists():
        writer = ShardWriter(path, "int32")
        writer.add(np.full(tokens, number), ends_document=True)
        writer.close()
    return Turn(epoch=epoch, shard=("c", number), path=f"{path}.tokens.bin")
