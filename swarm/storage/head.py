"""Defines a peer's *head*, the state after its last committed round, and computes the state that follows it.

A peer must know the next state's hash before it votes, but may change its head only after the commit. So before the
vote, `compute_successor` takes the outer step on a copy-on-write snapshot of the head, in which only the round's
fragment takes new space. A commit adopts that successor (`head_after`) without a second pass over the state, and a
failed round just releases it.

A *pin* is a reference that keeps one version of a vector unchanged until it is released (`swarm.vector.chunk_store`).
Every `Head` and `Successor` holds pins of its own, so the caller of a function that returns one must release it.

The state's hash is the root of a Merkle tree, with one *leaf* for each chunk of each vector. Leaves and checksums are
stored in flat lists, at index `vector * grid.chunks + chunk`.

Besides the round's mean update, an outer step has two inputs:

- `effective_peers` is the number of equally weighted peers that each chunk's mean is worth. A mean of more peers has
  less noise, and so allows a higher outer learning rate.
- `step_settings` holds the round's outer learning rate and momentum if the run adapts them from round to round. It is
  None if the charter's constant values apply.

Shapes: N elements of the model, n elements of a chunk, V vectors of the outer optimizer.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple, Self

import numpy as np

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.epochs import Rules
from swarm.clock import thread_cpu_s
from swarm.vector.blocks import BlockCodec
from swarm.vector.chunk_store import Pinned
from swarm.vector.digest import (
    Buffer,
    checksum,
    chunk_bytes,
    compute_leaf,
    merkle_root_async,
    state_leaf,
    state_leaves_async,
)
from swarm.vector.grid import Grid, Quantised, Vector
from swarm.vector.outer import OuterStep
from swarm.vector.secure_codes import pack_ranges
from swarm.vector.stored import StoredVector, pin_all, release_all
from swarm.vector.threads import map_chunks, scratch


@dataclass(frozen=True)
class Head(Pinned):
    """The state after a number of committed rounds. Round 0 is the initial state that the charter names."""

    round: int
    record_digest: bytes
    voter_set: VoterSet
    """The voters of the next round."""
    vectors: tuple[StoredVector, ...] = field(repr=False)
    """The Shared Base, followed by the outer optimizer's vectors."""
    state_digest: bytes
    rules: Rules
    """The charter, amendments and revocations in force after this round's record."""
    leaves: tuple[bytes, ...] = ()
    """The Merkle leaves of the state. If they are unknown, this is empty, and they are computed when needed."""
    checksums: tuple[int | None, ...] = ()
    """For each leaf, a cheap checksum if this process has computed its chunk (see `matches_checksums`)."""
    step_settings: OuterStep | None = None
    """The settings of the outer step in this round's record."""

    @classmethod
    def at(cls, position: ChainPosition, vectors: tuple[StoredVector, ...], leaves: tuple[bytes, ...] = ()) -> Self:
        """Create the head at a chain position. It takes ownership of the vectors, whose digest the caller checks."""
        return cls(
            round=position.round,
            record_digest=position.digest,
            voter_set=position.voter_set,
            vectors=vectors,
            state_digest=position.state_digest,
            rules=position.rules,
            leaves=leaves,
            step_settings=position.step,
        )

    @property
    def base_N(self) -> StoredVector:
        """The Shared Base."""
        return self.vectors[0]

    @property
    def outer_VN(self) -> tuple[StoredVector, ...]:
        """The outer optimizer's vectors."""
        return self.vectors[1:]

    @property
    def position(self) -> ChainPosition:
        """This head's position in the chain, from which the next record can be verified."""
        return ChainPosition(
            self.round, self.record_digest, self.voter_set, self.state_digest, self.rules, self.step_settings
        )

    def pin(self) -> Self:
        """Return a snapshot for code that reads the head across an `await`, where a commit may release the original."""
        return replace(self, vectors=pin_all(self.vectors))

    def release(self) -> None:
        """Release the vectors. The other fields remain valid."""
        release_all(self.vectors)


@dataclass(frozen=True)
class Successor(Pinned):
    """The state that will follow the head if a round commits with certain results."""

    state_digest: bytes
    results: Sequence[Buffer] | None
    """The round's encoded result for each chunk, or None if the round leaves the state unchanged."""
    leaves: tuple[bytes, ...] = ()
    step_cpu_s: float = 0.0
    """The processor time that the outer step took."""
    ranges: bytes = b""
    """The ranges to which the fragment's next secure sum clips its updates. Empty without secure aggregation."""
    effective_peers: Sequence[float] = ()
    vectors: tuple[StoredVector, ...] = field(default=(), repr=False)
    """The new vectors, of which there are none if the round leaves the state unchanged."""
    checksums: tuple[int | None, ...] = ()
    step_settings: OuterStep | None = None

    @property
    def is_released(self) -> bool:
        """Whether the vectors have been released, so that this successor can no longer become the head."""
        return any(vector_N.version.is_released for vector_N in self.vectors)

    def release(self) -> None:
        release_all(self.vectors)


def unchanged_successor(head: Head) -> Successor:
    """Return the successor for a rejected or empty round, which has the same state as the head."""
    return Successor(head.state_digest, None, head.leaves, checksums=head.checksums)


async def compute_successor(
    run: Run,
    head: Head,
    results: Sequence[Buffer],
    effective_peers: Sequence[float],
    step_settings: OuterStep | None = None,
) -> Successor:
    """Return the state to which the results of the next round lead, leaving the head unchanged.

    The outcome depends only on the bits of the arguments, so all peers compute the same. Other tasks run meanwhile.

    Args:
        run: The run's settings for the next round.
        head: The current head.
        results: The encoded mean of each chunk of the round's fragment.
        effective_peers: For each of these means, how many equally weighted peers it is worth.
        step_settings: The round's outer learning rate and momentum, if the run adapts them.

    Raises:
        StateError: The disk refuses the new state.
    """
    with head.pin() as snapshot:
        return await _step_in_place(run, snapshot, results, effective_peers, step_settings)


def head_after(run: Run, head: Head, successor: Successor, decided: Decided) -> Head:
    """Return the head after a committed round. It has pins of its own, so `head` and `successor` can be released."""
    vectors = successor.vectors if successor.vectors else head.vectors
    # The next voters follow from the record's rules. Those of `run` may be older, or include documents on no record.
    rules = decided.rules or run.genesis.rules
    return Head(
        round=decided.value.round,
        record_digest=decided.digest,
        # `service` counts the rounds in which each peer has helped, and ranks the candidates for a voting committee.
        voter_set=VoterSet.after(
            run.under(rules), decided.roster, decided.voters, decided.value.service, decided.value.absent
        ),
        vectors=pin_all(vectors),
        state_digest=successor.state_digest,
        rules=rules,
        leaves=successor.leaves,
        checksums=successor.checksums,
        step_settings=decided.value.step,
    )


async def replay_round(run: Run, head: Head, decided: Decided, results: Sequence[Buffer]) -> Head | None:
    """Apply a committed round, and return the new head, or None if it is not the state that the voters signed.

    This consumes `head` in either case. It is released, and its chunks are overwritten unless others have pinned them.

    Raises:
        StateError: The disk refuses the new state.
    """
    with head:
        if decided.value.keeps_base:
            return head_after(run, head, unchanged_successor(head), decided)
        with await _step_in_place(run, head, results, decided.effective_peers, decided.value.step) as successor:
            if successor.state_digest != decided.value.state_digest:
                return None
            return head_after(run, head, successor, decided)


# --- detecting corrupted memory ---------------------------------------------------------------------------------------


async def is_intact(run: Run, head: Head, chunks: range) -> bool:
    """Return whether these chunks of the state still match `head.leaves`. True if the leaves are unknown."""
    if not head.leaves:
        return True
    return await _all_chunks_match(run, head, chunks, compute_leaf, head.leaves)


async def matches_checksums(run: Run, head: Head, chunks: range) -> bool:
    """Verify these chunks of the state against `head.checksums`. Return False if one differs or is unknown.

    This is eight times as fast as `is_intact`. It finds flipped bits, but not a change that was crafted to pass.
    """
    if not head.checksums:
        return False
    return await _all_chunks_match(run, head, chunks, _compute_checksum, head.checksums)


def _compute_checksum(_grid: Grid, _vector: int, vector_N: StoredVector, chunk: int) -> int:
    return checksum(vector_N.chunk(chunk))


async def _all_chunks_match(
    run: Run,
    head: Head,
    chunks: range,
    fingerprint: Callable[[Grid, int, StoredVector, int], object],
    expected: Sequence[object],
) -> bool:
    """Return whether the chunks of all vectors have the expected fingerprints, which are ordered like the leaves."""
    grid = run.fragments.whole
    with head.pin() as snapshot:

        def matches(chunk: int) -> bool:
            actual = [fingerprint(grid, number, vector_N, chunk) for number, vector_N in enumerate(snapshot.vectors)]
            return actual == list(expected[_in_every_vector(grid, chunk)])

        return all(await map_chunks(grid, matches, chunks, *snapshot.vectors))


def _in_every_vector(grid: Grid, chunk: int) -> slice:
    """Return the slice that selects one chunk of every vector from a flat list of leaves or checksums."""
    return slice(chunk, None, grid.chunks)


# --- the outer step ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class _StepInputs:
    """Everything that the outer step of one round needs. Both dictionaries are indexed by chunk."""

    run: Run
    vectors: Sequence[StoredVector]
    """The Shared Base and the outer optimizer's vectors, which are changed in place."""
    results: dict[int, Buffer]
    effective_peers: dict[int, float]
    step_settings: OuterStep | None
    step_number: int
    """How many rounds this fragment has had, including this one."""


class _SteppedChunk(NamedTuple):
    """One chunk after the outer step, with its new leaf and checksum in each vector."""

    leaves: list[bytes]
    checksums: list[int]
    ranges: Vector | None
    """The chunk's part of `Successor.ranges`, or None without secure aggregation."""
    cpu_s: float


async def _step_in_place(
    run: Run, head: Head, results: Sequence[Buffer], effective_peers: Sequence[float], step_settings: OuterStep | None
) -> Successor:
    """Take the next round's outer step in the head's own vectors, and return a successor with new pins on them."""
    fragments = run.fragments
    grid = fragments.whole
    chunks = fragments.chunks(fragments.of_round(head.round + 1))

    # The chunks of other fragments keep their leaves and checksums.
    leaves = await _leaves_before_step(run, head)
    checksums: list[int | None] = list(head.checksums) if head.checksums else [None] * len(leaves)

    inputs = _StepInputs(
        run=run,
        vectors=head.vectors,
        results=dict(zip(chunks, results, strict=True)),
        effective_peers=dict(zip(chunks, effective_peers, strict=True)),
        step_settings=step_settings,
        step_number=head.round // fragments.count + 1,
    )
    stepped_chunks = await map_chunks(grid, partial(_step_chunk, inputs), chunks, *head.vectors)
    for chunk, stepped in zip(chunks, stepped_chunks, strict=True):
        leaves[_in_every_vector(grid, chunk)] = stepped.leaves
        checksums[_in_every_vector(grid, chunk)] = stepped.checksums

    ranges = [stepped.ranges for stepped in stepped_chunks if stepped.ranges is not None]
    packed_ranges = b""
    if ranges:
        statistics = sum(min(grid.length(chunk), _count_statistics(run, chunk)) for chunk in chunks)
        packed_ranges = pack_ranges(run.secure_codes.widen_ranges(np.concatenate(ranges), statistics))
    state_digest = await merkle_root_async(leaves)
    return Successor(
        state_digest=state_digest,
        results=results,
        leaves=tuple(leaves),
        step_cpu_s=sum(stepped.cpu_s for stepped in stepped_chunks),
        ranges=packed_ranges,
        effective_peers=effective_peers,
        vectors=pin_all(head.vectors),
        checksums=tuple(checksums),
        step_settings=step_settings,
    )


async def _leaves_before_step(run: Run, head: Head) -> list[bytes]:
    """Return the head's leaves as a new list, or placeholders if the step is going to replace all of them."""
    grid = run.fragments.whole
    if run.fragments.count == 1:
        return [b""] * (grid.chunks * len(head.vectors))
    if head.leaves:
        return list(head.leaves)
    return list(await state_leaves_async(grid, head.vectors))


def _step_chunk(inputs: _StepInputs, chunk: int) -> _SteppedChunk:
    """Apply the outer step to one chunk of every vector. This may run in a worker thread."""
    began_cpu_s = thread_cpu_s()
    run = inputs.run
    mean_n = scratch(run.fragments.whole.length(chunk))
    codec = run.result_codec
    if isinstance(codec, BlockCodec) and not _ranges_need_values(run, chunk, codec):
        mean = codec.parse(inputs.results[chunk], mean_n.size)  # the step decodes it on the way, which saves a pass
    else:
        codec.decode_into(inputs.results[chunk], mean_n)
        mean = mean_n

    # The old values must be looked up first, because `writing` may point the chunk at a new slot.
    base_n, *state_Vn = (vector_N.chunk(chunk) for vector_N in inputs.vectors)
    with ExitStack() as stack:
        outputs = tuple(stack.enter_context(vector_N.writing(chunk)) for vector_N in inputs.vectors)
        checksums = run.outer_optimizer.from_element(run.fragments.whole.bounds(chunk).start).step(
            base_n,
            tuple(state_Vn),
            mean,
            inputs.step_number,
            into=outputs,
            peers=inputs.effective_peers[chunk],
            scheduled=inputs.step_settings,
        )
        leaves = [state_leaf(number, chunk, chunk_bytes(output_n)) for number, output_n in enumerate(outputs)]

    ranges = _next_ranges(run, chunk, mean)
    return _SteppedChunk(leaves, checksums, ranges, cpu_s=thread_cpu_s() - began_cpu_s)


def _ranges_need_values(run: Run, chunk: int, codec: BlockCodec) -> bool:
    """Return whether `_next_ranges` needs a chunk's mean decoded, because it cannot measure the codes."""
    if run.secure is None:
        return False
    return _count_statistics(run, chunk) > 0 or not run.secure_codes.takes_codes(codec.block_elements)


def _count_statistics(run: Run, chunk: int) -> int:
    """Return how many running statistics, such as BatchNorm's, remain from this chunk on. They begin the vector."""
    return max(0, run.charter.model.statistics - run.fragments.whole.bounds(chunk).start)


def _next_ranges(run: Run, chunk: int, mean: Vector | Quantised) -> Vector | None:
    """Return the ranges to which the next secure sum clips a chunk's updates, or None without secure aggregation.

    A range is `kappa` times the expected size of an update, which is estimated from this round's mean.
    """
    secure = run.secure
    if secure is None:
        return None
    statistic_elements = _count_statistics(run, chunk)
    return run.secure_codes.next_ranges(mean, statistic_elements, kappa=secure.kappa, floor_rms=secure.floor_rms)
