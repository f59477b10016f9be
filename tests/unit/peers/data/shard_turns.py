"""Writes a shard (a file of tokens) together with the `Turn` by which a node tells its trainer to read it."""

from pathlib import Path

import numpy as np

from peers.data.shards.layout import ShardWriter
from swarm.charter.manifest import Corpus
from swarm.corpora import mailbox
from swarm.corpora.mailbox import Turn

CORPUS_ID = "c"
REPLAY = Corpus(name="general", digest="c" * 64, bytes=1, tokens=1, licences=("MIT",), share=0.25, replay=True)


def make_shard_turn(folder: Path, number: int, epoch: int = 0, tokens: int = 200) -> Turn:
    """Return the turn for a shard in which every token equals `number`. Write the shard unless it exists."""
    stem = folder / f"shard-{number}"
    tokens_file = folder / f"shard-{number}.tokens.bin"
    if not tokens_file.exists():
        writer = ShardWriter(stem, "int32")
        writer.add(np.full(tokens, number), ends_document=True)
        writer.close()
    return Turn(epoch=epoch, shard=(CORPUS_ID, number), path=str(tokens_file))


def offer_replay(scratch: Path, tokens_T: np.ndarray | None = None) -> None:
    """Offer one shard of `REPLAY`, as a node does. By default, all its tokens are sevens."""
    if tokens_T is not None:
        writer = ShardWriter(scratch / "shard-7", "int32")
        writer.add(tokens_T, ends_document=True)
        writer.close()
    turn = make_shard_turn(scratch, 7, tokens=20_000)
    mailbox.write_mixture(scratch, [REPLAY])
    mailbox.write_offer(mailbox.folder_of(scratch, REPLAY.digest), mailbox.ShardOffer(turns=(turn,)))
