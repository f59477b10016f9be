"""Random results for the chunks of a small run, and a collection to put them into."""

import numpy as np

from swarm.net.wire import ChunkResult
from swarm.reduce.attempt import ChunkResults
from swarm.vector.chunk_store import ChunkStore
from tests.unit.round.hand_reduction import RUN, roster_with_weights

ROSTER = roster_with_weights((1, 1, 1))


def make_result(chunk: int, seed: int = 0) -> ChunkResult:
    """Return a random result in a writable buffer. Equal arguments give equal results."""
    mean_n = np.random.default_rng([chunk, seed]).standard_normal(RUN.grid.length(chunk)).astype(np.float32)
    return ChunkResult(chunk, ROSTER.bitmap((0, 1)), memoryview(bytearray(RUN.codec.encode(mean_n))))


def empty_results(store: ChunkStore | None = None) -> tuple[ChunkResults, list[int]]:
    """Return an empty collection, and the list to which it appends each chunk that gets a result."""
    notified: list[int] = []
    return ChunkResults(RUN, ROSTER, store or ChunkStore(RUN.encoded_bytes(0)), notified.append), notified
