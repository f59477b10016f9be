"""Shrinks a run to a small vector with few chunks, and converts between the simulated and the real sizes.

A simulation cannot hold a large model for each of a thousand peers. So its nodes average a small vector, and see link
rates that are shrunk by the same factor, which leaves every deadline as it would be. The simulated network, in
contrast, has the real rates, and charges each message, or *frame*, the size that it would have in the real run.

N is the number of simulated elements.
"""

import math

import numpy as np
from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.sizes import CHECKED_SHARE
from swarm.node.spot_checks.trainer_side import max_sampled_chunks
from swarm.reduce.sampling import max_sample_bytes
from swarm.vector.codec import BLOCK_ELEMENTS
from swarm.vector.digest import LEAF_BYTES, state_digest
from swarm.vector.grid import Grid

CHUNKS_A_ROUND = 32
"""The simulated chunks of a round. With fewer, ten owners could not share half of them. More would cost CPU time."""
CHUNKS_OF_SERVERS = 8
"""The number if only servers own chunks. Fewer would lengthen a round, since each chunk waits for its last part."""
_PROCESSING_BYTES_PER_S = 500e6
"""The assumed rate of a PC's outer step with its hashing, and of its disk."""
_INITIAL_WEIGHT_STD = np.float32(0.02)
_FLOAT32_BYTES = 4
_RANGE_BYTES = 2
_MAX_INPUT_HEADER_BYTES = 64
_ENCODING_BYTES = 2
"""The bytes that msgpack puts before a short byte string, such as a digest or a bitmap."""


class Scale:
    """A real run (`real`), its small copy that the simulation runs (`run`), and the factors between them."""

    def __init__(
        self,
        charter: Charter,
        peers: int,
        chunks_a_round: int = CHUNKS_A_ROUND,
        min_elements: int = 1,
        fastest_bps: float = 1e9,
        processing_bytes_per_s: float = _PROCESSING_BYTES_PER_S,
    ) -> None:
        """Shrink the run of a charter to at most `chunks_a_round` chunks a round, and at least `min_elements`.

        Args:
            fastest_bps: The real rate of the fastest downlink.
            processing_bytes_per_s: The real rate of a node's outer step, and of its disk.
        """
        self._processing_bytes_per_s = processing_bytes_per_s
        real = Run(charter)
        self.real = real
        fragments = real.fragments.count
        self.fragment_bytes = _FLOAT32_BYTES * real.grid.elements / fragments
        """The size of the part of the real model that one round averages."""

        chunks = max(fragments, min(real.grid.chunks, chunks_a_round * fragments))
        # A simulated chunk must hold whole blocks of every codec.
        chunk_elements = math.lcm(charter.reduce.block_elements, *BLOCK_ELEMENTS.values())
        chunk_elements *= math.ceil(min_elements / (chunks * chunk_elements))
        elements = chunks * chunk_elements
        self.element_factor = real.grid.elements / elements
        """The number of real elements that each simulated one stands for."""
        self.chunk_factor = real.grid.chunks / chunks
        """The number of real chunks that each simulated one stands for."""
        self.check_factor = min(self.chunk_factor, 1 / _largest_sample(real, peers, fastest_bps))
        """How many times more often a simulated chunk is verified than a real one, at that fraction of its size.

        A real voter fetches a few small chunks from every owner. With the simulation's large chunks it would instead
        fetch nothing in most rounds, and minutes' worth from one owner in the others.
        """
        self.base_N = np.random.default_rng(0).standard_normal(elements, np.float32) * _INITIAL_WEIGHT_STD
        """The initial weights."""
        self.run = Run(self._shrink_charter(charter, elements, chunk_elements))

        omitted_chunks = max(0, real.grid.chunks - chunks)
        # For each chunk of its round, a commit record has a digest, and a bitmap of the peers that contributed.
        record_bytes_per_chunk = LEAF_BYTES + math.ceil(peers / 8) + 2 * _ENCODING_BYTES
        self.extra_record_bytes = omitted_chunks / fragments * record_bytes_per_chunk
        """How much longer a real commit record is than a simulated one."""
        if real.secure is not None:  # the record also has the clipping range of each block
            self.extra_record_bytes += _RANGE_BYTES * real.secure_codes.blocks(real.grid.elements) / fragments
        self.sampled_chunks = min(max_sampled_chunks(real), real.grid.chunks // fragments)
        """The number of chunks of an update that a real spot check examines."""

        sums_stay_masked = real.secure is not None and real.secure.across_regions and not real.masks_in_groups
        sum_bytes = self.run.part_bytes(0) if sums_stay_masked else self.run.codec.encoded_bytes(chunk_elements)
        self._payload_bytes = {
            b"Part": self.run.part_bytes(0),
            b"Sum": sum_bytes,
            b"InputData": self.run.part_bytes(0),
            b"ChunkResult": self.run.encoded_bytes(0),
            b"StateChunk": _FLOAT32_BYTES * chunk_elements,
        }
        """For each kind of frame that carries a chunk, the size of that chunk in the simulation."""
        self._extra_bytes = self._extra_bytes_by_kind(omitted_chunks)

    def _shrink_charter(self, charter: Charter, elements: int, chunk_elements: int) -> Charter:
        outer_state = self.real.outer_optimizer.zero_state(elements)
        digest = state_digest(Grid(elements, chunk_elements), self.base_N, outer_state)
        aggregation = charter.aggregation
        if isinstance(aggregation, SecureSum):
            aggregation = replace(aggregation, block_elements=BLOCK_ELEMENTS["int8"])
        return replace(
            charter,
            aggregation=aggregation,
            model=replace(charter.model, parameters=elements, state_digest=digest.hex()),
            reduce=replace(charter.reduce, chunk_elements=chunk_elements),
            deadlines=replace(charter.deadlines, slowest_bps=self.shrink(charter.deadlines.slowest_bps)),
        )

    def _extra_bytes_by_kind(self, omitted_chunks: int) -> dict[bytes, float]:
        """Return how much longer the real frames are that carry no chunk, but still grow with the model."""
        state_vectors = 1 + self.real.outer_optimizer.vectors  # the weights, and the outer optimizer's state
        return {
            # These carry the content of a commit record. `PassedIs` may carry a roster instead, and is then overstated.
            b"Propose": self.extra_record_bytes,
            b"RecordIs": self.extra_record_bytes,
            b"PushRecord": self.extra_record_bytes,
            b"PassedIs": self.extra_record_bytes,
            # Before a download, this lists a digest for each chunk of the state.
            b"StateIs": omitted_chunks * state_vectors * (LEAF_BYTES + _ENCODING_BYTES),
            # The chunks of an update under a spot check, and a sequence of text, whose real tokens have a second byte.
            b"AuditedParts": self.sampled_chunks * self.real.part_bytes(0),
            b"CorpusPiece": self.real.charter.training.sequence_length,
        }

    def shrink(self, rate_or_size: float) -> int:
        """Convert a real rate or size to the one that the simulated nodes see."""
        return math.ceil(rate_or_size / self.element_factor)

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
        real_bytes = payload_bytes * self.element_factor + header_bytes * self.chunk_factor
        if kind == b"InputData":
            are_seeds = self.real.secure is not None and not 0 <= header_bytes <= _MAX_INPUT_HEADER_BYTES
            if are_seeds:  # the seeds of a secure sum's masks are sent for each chunk, but do not grow with it
                real_bytes = size_bytes * self.chunk_factor
            return real_bytes / self.check_factor, self.chunk_factor / self.check_factor
        return real_bytes, self.chunk_factor

    def processing_time_s(self, size_bytes: float) -> float:
        """Return the time that a machine needs to compute on, read or write this many real bytes."""
        return size_bytes / self._processing_bytes_per_s


def _largest_sample(real: Run, peers: int, down_bps: float) -> float:
    """Return the largest share of a round's chunks that one voter recomputes while all PCs train."""
    run = real.of_round(1)
    affordable_share = max_sample_bytes(run, down_bps) / (peers * run.part_bytes_total)
    return min(CHECKED_SHARE, affordable_share)
