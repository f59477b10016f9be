"""Shrinks a run to a small vector with few chunks, and converts between the simulated and the real sizes.

The simulated nodes see link rates that are shrunk by the same factor as the vector, so every deadline that follows from
bytes and rates stays the same. The simulated network, in contrast, charges each message, or *frame*, its real size.

A round's *value* is the result that its leader proposes and its voters sign. N is the number of simulated elements.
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
"""The simulated chunks of a round. With fewer, ten owners could not share half of them. More would cost CPU time."""
CHUNKS_OF_SERVERS = 8
"""The number if only servers own chunks. Fewer would lengthen a round, since each chunk waits for its last part."""
_PASS_BYTES_PER_S = 500e6
"""The assumed rate of a node's outer step with its hashing, and of its disk."""
_FRAMES_WITH_VALUE = (b"Propose", b"RecordIs", b"PushRecord", b"PassedIs")
"""The frames that carry a round's value. `PassedIs` may carry a roster instead, whose size is then overstated."""


class Scale:
    """A real run (`real`), its small copy that the simulation runs (`run`), and the factors between them."""

    def __init__(
        self, charter: Charter, peers: int, chunks_a_round: int = CHUNKS_A_ROUND, min_elements: int = 1
    ) -> None:
        real = Run(charter)
        self.real = real
        fragments = real.fragments.count
        self.fragment_bytes = 4 * real.grid.elements / fragments
        """The size of one real fragment in float32."""

        # A simulated chunk must hold whole blocks of every codec.
        chunks = max(fragments, min(real.grid.chunks, chunks_a_round * fragments))
        chunk_elements = math.lcm(charter.reduce.block_elements, *BLOCK_ELEMENTS.values())
        chunk_elements *= math.ceil(min_elements / (chunks * chunk_elements))
        elements = chunks * chunk_elements
        self.element_factor = real.grid.elements / elements
        """The number of real elements that each simulated one stands for."""
        self.chunk_factor = real.grid.chunks / chunks
        """The number of real chunks that each simulated one stands for."""

        self.base_N = np.random.default_rng(0).standard_normal(elements, np.float32) * np.float32(0.02)
        digest = state_digest(Grid(elements, chunk_elements), self.base_N, real.outer_optimizer.zero_state(elements))
        small_charter = replace(
            charter,
            model=replace(charter.model, parameters=elements, state_digest=digest.hex()),
            reduce=replace(charter.reduce, chunk_elements=chunk_elements),
            deadlines=replace(charter.deadlines, slowest_bps=self.shrink(charter.deadlines.slowest_bps)),
        )
        self.run = Run(small_charter)

        self._payload_bytes = {
            b"Part": self.run.part_bytes(0),
            b"Sum": self.run.part_bytes(0),
            b"ChunkResult": self.run.encoded_bytes(0),
            b"StateChunk": 4 * chunk_elements,
        }
        """For the frames that carry a chunk, the size of that chunk in the simulation."""

        # The real run has this many more chunks, and some frames carry a few bytes for each.
        missing_chunks = max(0, real.grid.chunks - chunks)
        self.value_bytes = missing_chunks / fragments * (LEAF_BYTES + 4 + math.ceil(peers / 8))
        """How much longer a real round's value is, since it has a digest and a bitmap for each chunk."""
        self.sampled_chunks = min(max_sampled_chunks(real), real.grid.chunks // fragments)
        """The number of chunks of an update that a real spot check examines."""
        self._extra_bytes: dict[bytes, float] = dict.fromkeys(_FRAMES_WITH_VALUE, self.value_bytes)
        """For other frames that grow with the model, how much longer the real ones are."""
        self._extra_bytes[b"StateIs"] = missing_chunks * (1 + real.outer_optimizer.vectors) * (LEAF_BYTES + 2)
        self._extra_bytes[b"AuditedParts"] = self.sampled_chunks * real.part_bytes(0)
        self._extra_bytes[b"CorpusPiece"] = charter.training.sequence_length  # real tokens have two bytes

    def shrink(self, rate_bps: float) -> int:
        """Convert a real rate or size to the one that the engines see."""
        return math.ceil(rate_bps / self.element_factor)

    def real_size(self, kind: bytes, size_bytes: int) -> tuple[float, float]:
        """Return the real bytes and the number of real frames that one simulated frame stands for.

        `kind` is the frame's class name. If it carries a chunk, that grows with the elements, and its header is
        repeated for each real chunk. Any other frame stands for a single real one.
        """
        payload_bytes = self._payload_bytes.get(kind)
        if payload_bytes is None:
            return size_bytes + self._extra_bytes.get(kind, 0.0), 1.0
        if kind == b"StateChunk" and size_bytes < payload_bytes:  # a piece of a momentum in bfloat16
            payload_bytes //= 2
        header_bytes = size_bytes - payload_bytes
        return payload_bytes * self.element_factor + header_bytes * self.chunk_factor, self.chunk_factor


def processing_time_s(size_bytes: float) -> float:
    """Return the time that a machine needs to compute on, read or write this many real bytes."""
    return size_bytes / _PASS_BYTES_PER_S
