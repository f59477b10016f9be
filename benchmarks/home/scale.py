"""Shrinks a run to a small vector in few chunks, and tells the real sizes and times that the small ones stand for.

Engines see rates that are shrunk like the vector, so every deadline that follows from bytes and rates stays the same.
"""

import math

import numpy as np
from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter.manifest import BLOCK_ELEMENTS, Charter
from swarm.node.spot_checks.trainer_side import max_sampled_chunks
from swarm.vector.digest import LEAF_BYTES, state_digest
from swarm.vector.grid import Grid

CHUNKS_A_ROUND = 32
"""With fewer, ten owners could not share half of the chunks. More cost processor time."""
CHUNKS_OF_SERVERS = 8
"""Enough while every group has one owner. Coarser chunks make a round longer, since each waits for its last part."""
_PASS_BYTES_PER_S = 500e6
"""Assumed rate of a node's outer step with its hashing, and of its disk."""
_WITH_VALUE = (b"Propose", b"RecordIs", b"PushRecord", b"PassedIs")
"""`PassedIs` may carry a roster instead, which is then counted as longer than it is."""


class Scale:
    """A real run and its small copy."""

    def __init__(
        self, charter: Charter, peers: int, chunks_a_round: int = CHUNKS_A_ROUND, least_elements: int = 1
    ) -> None:
        self.real = real = Run(charter)
        fragments = real.fragments.count
        width = math.lcm(charter.reduce.block_elements, *BLOCK_ELEMENTS.values())
        chunks = max(fragments, min(real.grid.chunks, chunks_a_round * fragments))
        width *= math.ceil(least_elements / (chunks * width))
        self.times = real.grid.elements / (chunks * width)
        """Real elements for each simulated one."""
        self.base_N = np.random.default_rng(0).standard_normal(chunks * width, np.float32) * np.float32(0.02)
        outer_VN = real.rule.zero_state(self.base_N.size)
        digest = state_digest(Grid(self.base_N.size, width), self.base_N, outer_VN).hex()
        self.run = run = Run(
            replace(
                charter,
                model=replace(charter.model, parameters=self.base_N.size, state_digest=digest),
                reduce=replace(charter.reduce, chunk_elements=width),
                deadlines=replace(charter.deadlines, slowest_bps=self.shrunk(charter.deadlines.slowest_bps)),
            )
        )
        self.fragment_bytes = 4 * real.grid.elements / fragments
        self.finer = real.grid.chunks / chunks
        """Real chunks for each simulated one."""
        self._payloads = {
            b"Part": run.part_bytes(0),
            b"Sum": run.part_bytes(0),
            b"ChunkResult": run.encoded_bytes(0),
            b"StateChunk": 4 * width,
        }
        unlisted = max(0, real.grid.chunks - chunks)
        self.value_bytes = unlisted / fragments * (LEAF_BYTES + 4 + math.ceil(peers / 8))
        """A real value is so much longer: it has a digest and a bitmap for each chunk."""
        self._longer: dict[bytes, float] = dict.fromkeys(_WITH_VALUE, self.value_bytes)
        self._longer[b"StateIs"] = unlisted * (1 + real.rule.vectors) * (LEAF_BYTES + 2)
        self.sampled_chunks = min(max_sampled_chunks(real), real.grid.chunks // fragments)
        self._longer[b"AuditedParts"] = self.sampled_chunks * real.part_bytes(0)
        self._longer[b"CorpusPiece"] = charter.training.sequence_length  # real tokens have two bytes

    def shrunk(self, rate_bps: float) -> int:
        """A rate, or a size, as engines see it."""
        return math.ceil(rate_bps / self.times)

    def of_frame(self, kind: bytes, size_bytes: int) -> tuple[float, float]:
        """The real bytes and the real frames that one simulated frame stands for."""
        payload = self._payloads.get(kind)
        if payload is None:
            return size_bytes + self._longer.get(kind, 0.0), 1.0
        if kind == b"StateChunk" and size_bytes < payload:  # a piece of a momentum in bfloat16
            payload //= 2
        return payload * self.times + (size_bytes - payload) * self.finer, self.finer


def pass_s(size_bytes: float) -> float:
    """Seconds in which a machine computes on, reads or writes so many real bytes."""
    return size_bytes / _PASS_BYTES_PER_S
