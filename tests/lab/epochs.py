"""Measures how much text a swarm leaves unread when it has trained on one epoch's tokens: `make lab NAME=epochs`.

Supplies, downloads and the trainers' samplers are the real ones. Rounds are imitated, and shards are scaled down: a
gaming GPU reads one in 64 rounds, as in the public run. Every token is its own place in the corpus.
"""

import asyncio
import random
import tempfile
from collections.abc import Callable
from itertools import chain, count, islice
from pathlib import Path
from unittest.mock import patch

import numpy as np
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.data.shards.layout import ShardWriter, files_of
from peers.data.shards.provided import ProvidedText
from swarm.charter.manifest import Training
from swarm.corpora.contents import contents_of, encode
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.corpora.supply import NodeView, ShardSupply
from swarm.storage.tokens import Claims
from swarm.sync.upload import unlimited_upload
from tests.simulation import peer_identity
from tests.unit.corpora.corpus_swarm import CorpusSwarm

_LENGTH = 4
_SHARD_TOKENS = 256
_ROUNDS_A_DAY = 288
Swarm = Callable[[int], dict[int, int]]
"""For a round, the sequences of each PC that is on."""


def _speed(pc: int) -> int:
    """Return a PC's sequences a round, from 1 to 10."""
    return round(10 ** random.Random(pc).random())


def _at_night(number: int) -> dict[int, int]:
    """Return the PCs of a round: 15 for nine hours of each day, and otherwise 3."""
    return {pc: _speed(pc) for pc in range(15 if number % _ROUNDS_A_DAY < 9 * 12 else 3)}


def _replaced(number: int) -> dict[int, int]:
    """Eight PCs, each replaced by a new one every 96 rounds (eight hours), at staggered times."""
    pcs = [slot + 8 * ((number + 12 * slot) // 96) for slot in range(8)]
    return {pc: _speed(pc) for pc in pcs}


SWARMS: dict[str, tuple[int, Swarm]] = {
    "8 equal PCs": (128, lambda _: dict.fromkeys(range(8), 4)),
    "15 unequal PCs, 12 at night only": (300, _at_night),
    "8 unequal PCs, each replaced after 8 hours": (160, _replaced),
    "3 unequal PCs": (8, lambda _: {0: 1, 1: 1, 2: 3}),
}


def _corpus(folder: Path, shards: int) -> CorpusFolder:
    folder.mkdir()
    paths = [folder / f"shard-{number}" for number in range(shards)]
    for number, path in enumerate(paths):
        writer = ShardWriter(path, "int32")
        writer.add(np.arange(_SHARD_TOKENS) + number * _SHARD_TOKENS, ends_document=True)
        writer.close()
    names = [[file.name for file in files_of(path)] for path in paths]
    return CorpusFolder.begin(folder, encode(contents_of(folder, [], names)))


async def count_reads(folder: Path, shards: int, swarm: Swarm) -> np.ndarray:
    """How often each token was read, as [shards, tokens]. A PC that comes back starts its trainer anew."""
    source = _corpus(folder / "source", shards)
    corpus_swarm = CorpusSwarm(source)
    records = list[Claims]()
    reads_T = np.zeros(shards * _SHARD_TOKENS, int)
    corpus = replace(corpus_swarm.run.charter.data.corpora[0], tokens=len(reads_T))
    server = await corpus_swarm.add_source(1, source)
    head = 0, b""
    node = NodeView(lambda: [corpus], lambda: head, lambda number: records[number - 1], lambda: [server])
    supplies = dict[int, ShardSupply]()
    trainers = {}
    for number in count(1):
        running_pcs = swarm(number)
        trainers = {pc: trainer for pc, trainer in trainers.items() if pc in running_pcs}
        for pc, sequences in running_pcs.items():
            scratch = folder / f"{pc}-trainer"
            if pc not in supplies:
                supplies[pc] = ShardSupply(
                    run_id=corpus_swarm.run.id,
                    caller=corpus_swarm.caller(peer_identity(40 + pc)),
                    server=CorpusServer(corpus_swarm.gate(), unlimited_upload(), corpus_swarm.log_lines.append),
                    node=node,
                    folder=folder / f"{pc}-corpora",
                    scratch=scratch,
                    limit_bytes=10**9,
                    sink=lambda _: None,
                )
            while await supplies[pc].step() == 0:
                pass
            if pc not in trainers:
                text = ProvidedText(scratch, Training(batch_size=1, sequence_length=_LENGTH), seed=1000 * pc)
                trainers[pc] = text, chain.from_iterable(text.batches())
            text, rows = trainers[pc]
            for row_L in islice(rows, sequences):
                reads_T[row_L[1:]] += 1
            text.keep(0)
        if reads_T.sum() >= len(reads_T):
            break
        # A round's record comes while the next round is trained.
        head = number - 1, records[-1].digest if records else b""
        claims = {peer_identity(40 + pc).peer_id: sequences * _LENGTH for pc, sequences in running_pcs.items()}
        records.append(Claims(claims, number.to_bytes(4), head[1]))
    return reads_T.reshape(shards, -1)


def main() -> None:
    for name, (shards, swarm) in SWARMS.items():
        with tempfile.TemporaryDirectory() as folder:
            is_unread_ST = run_virtual(count_reads(Path(folder), shards, swarm)) == 0
        unread = f"{is_unread_ST.all(axis=1).mean():.1%} of the shards and {is_unread_ST.mean():.1%} of the tokens"
        print(f"{name}, {shards} shards: {unread} are unread", flush=True)


if __name__ == "__main__":
    # Virtual time does not wait for threads.
    with patch.object(asyncio, "to_thread", lambda work, *arguments: asyncio.sleep(0, work(*arguments))):
        main()
