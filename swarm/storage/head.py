"""The head of a peer: the last committed round, its Shared Base and outer state, and the next electorate.

A round goes through the state once. Before the vote, `compute_successor` writes the next state into pins of the head's vectors,
so only the round's fragment takes new room. The commit adopts them (`head_after`), and a failed round releases them.

Every head and every successor holds pins of its own. The caller of a function that returns one releases it.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Self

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
from swarm.vector.grid import Grid, Vector
from swarm.vector.outer import OuterStep
from swarm.vector.secure_codes import pack_ranges
from swarm.vector.stored import StoredVector, pin_all, release_all
from swarm.vector.threads import map_chunks, scratch


@dataclass(frozen=True)
class Head(Pinned):
    """State after `round` committed rounds; round 0 is the charter's state 0."""

    round: int
    record_digest: bytes
    voter_set: VoterSet
    vectors: tuple[StoredVector, ...] = field(repr=False)
    """The base, then the outer optimiser's vectors."""
    state_digest: bytes
    rules: Rules
    """The rules in force after that round's record."""
    leaves: tuple[bytes, ...] = ()
    """Merkle leaves of the state; empty if they are not known, and then donors hash the state."""
    checksums: tuple[int | None, ...] = ()
    """One for each leaf whose chunk this process has computed (`has_checksums`)."""
    step: OuterStep | None = None
    """That round's `Value.step`."""

    @classmethod
    def at(cls, mark: ChainPosition, vectors: tuple[StoredVector, ...], leaves: tuple[bytes, ...] = ()) -> Self:
        """The head at a point of the chain. It takes the vectors over; the caller has checked their digest."""
        return cls(
            mark.round, mark.digest, mark.voter_set, vectors, mark.state_digest, mark.rules, leaves, (), mark.step
        )

    @property
    def base_N(self) -> StoredVector:
        return self.vectors[0]

    @property
    def outer_VN(self) -> tuple[StoredVector, ...]:
        return self.vectors[1:]

    @property
    def mark(self) -> ChainPosition:
        """This head as a point of the chain, which verifies the next record."""
        return ChainPosition(self.round, self.record_digest, self.voter_set, self.state_digest, self.rules, self.step)

    def pin(self) -> Self:
        """The same head for code that reads it while other tasks run: the next commit releases this one."""
        return replace(self, vectors=pin_all(self.vectors))

    def release(self) -> None:
        """Ends the vectors. The other fields stay good."""
        release_all(self.vectors)


@dataclass(frozen=True)
class Successor(Pinned):
    """The state that follows the head if a round commits with given results."""

    state_digest: bytes
    results: Sequence[Buffer] | None
    """The round's encoded results, by chunk; None if the state stays as it is."""
    leaves: tuple[bytes, ...] = ()
    step_cpu_s: float = 0.0
    """Processor seconds that this took."""
    ranges: bytes = b""
    """Ranges for the fragment's next secure sums (`Value.ranges`)."""
    peers: Sequence[float] = ()
    """The effective number of peers in each result."""
    vectors: tuple[StoredVector, ...] = field(default=(), repr=False)
    """Empty if the state stays as it is."""
    checksums: tuple[int | None, ...] = ()
    step: OuterStep | None = None

    @property
    def is_released(self) -> bool:
        return any(vector_N.version.is_released for vector_N in self.vectors)

    def release(self) -> None:
        release_all(self.vectors)


def unchanged_successor(head: Head) -> Successor:
    """The successor after a rejected or empty round, which has the same state."""
    return Successor(head.state_digest, None, head.leaves, checksums=head.checksums)


async def compute_successor(
    run: Run, head: Head, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None = None
) -> Successor:
    """The successor that the results of round `head.round + 1` lead to. The head stays as it is.

    A pure function of the bits of the head, of the results, of their `Roster.effective_peers`, and of the round's
    `Value.step`. Other tasks run meanwhile.

    Raises:
        StateError: the disk refuses the next state.
    """
    with head.pin() as beside:
        return await _step_in_place(run, beside, results, peers, step)


def head_after(run: Run, head: Head, successor: Successor, decided: Decided) -> Head:
    """The head that a committed round leads to, with pins of its own."""
    return Head(
        decided.value.round,
        decided.digest,
        VoterSet.after(run, decided.roster, decided.voters, decided.value.service),
        pin_all(successor.vectors or head.vectors),
        successor.state_digest,
        decided.rules or run.genesis.rules,
        successor.leaves,
        successor.checksums,
        decided.value.step,
    )


async def replay_round(run: Run, head: Head, decided: Decided, results: Sequence[Buffer]) -> Head | None:
    """The head after a committed round; None if the results lead to another state than its quorum signed.

    This releases `head`, and writes over the chunks that nobody else has pinned. Raises StateError.
    """
    with head:
        if decided.value.keeps_base:
            return head_after(run, head, unchanged_successor(head), decided)
        with await _step_in_place(run, head, results, decided.effective_peers, decided.value.step) as successor:
            is_signed = successor.state_digest == decided.value.state_digest
            return head_after(run, head, successor, decided) if is_signed else None


async def is_intact(run: Run, head: Head, chunks: range) -> bool:
    """Whether these chunks of the state still have the hashes of `head.leaves`."""
    return not head.leaves or await _all_have(run, head, chunks, compute_leaf, head.leaves)


async def has_checksums(run: Run, head: Head, chunks: range) -> bool:
    """As `is_intact`, eight times as fast. It finds flipped bits, but not a change that was made to pass."""
    return bool(head.checksums) and await _all_have(run, head, chunks, _checksum_in, head.checksums)


def _checksum_in(_whole: Grid, _vector: int, vector_N: StoredVector, chunk: int) -> int:
    return checksum(vector_N.chunk(chunk))


async def _all_have(run: Run, head: Head, chunks: range, find: Callable[..., object], wanted: Sequence[object]) -> bool:
    whole = run.fragments.whole

    def has(chunk: int) -> bool:
        found = [find(whole, number, vector_N, chunk) for number, vector_N in enumerate(held.vectors)]
        return found == [*wanted[chunk :: whole.chunks]]

    with head.pin() as held:
        return all(await map_chunks(whole, has, chunks, *held.vectors))


async def _step_in_place(
    run: Run, head: Head, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None
) -> Successor:
    """Takes the outer step in the head's own vectors, on each chunk that the next round averages."""
    fragments, whole, vectors = run.fragments, run.fragments.whole, head.vectors
    fragment, steps = fragments.of_round(head.round + 1), head.round // fragments.count + 1
    leaves = [b""] * (whole.chunks * len(vectors))
    checksums: list[int | None] = list(head.checksums or [None] * len(leaves))
    if fragments.count > 1:
        leaves = list(head.leaves or await state_leaves_async(whole, vectors))
    chunks, ranges = fragments.chunks(fragment), dict[int, Vector]()
    given = dict(zip(chunks, zip(results, peers, strict=True), strict=True))

    def take(chunk: int) -> float:
        began_cpu_s, mean_n, (result, in_mean) = thread_cpu_s(), scratch(whole.length(chunk)), given[chunk]
        stepped = _step_chunk(run, vectors, chunk, result, mean_n, steps, in_mean, step)
        leaves[chunk :: whole.chunks], checksums[chunk :: whole.chunks] = stepped
        if (rule := run.secure) is not None:
            statistics = max(0, run.charter.model.statistics - whole.bounds(chunk).start)
            ranges[chunk] = run.secure_codes.next_ranges(mean_n, statistics, kappa=rule.kappa, floor_rms=rule.floor_rms)
        return thread_cpu_s() - began_cpu_s

    cpu_s = sum(await map_chunks(whole, take, chunks, *vectors))
    packed = pack_ranges(np.concatenate([ranges[chunk] for chunk in chunks])) if ranges else b""
    root = await merkle_root_async(leaves)
    return Successor(root, results, tuple(leaves), cpu_s, packed, peers, pin_all(vectors), tuple(checksums), step)


def _step_chunk(
    run: Run,
    vectors: Sequence[StoredVector],
    chunk: int,
    result: Buffer,
    mean_n: Vector,
    steps: int,
    peers: float,
    step: OuterStep | None,
) -> tuple[list[bytes], list[int]]:
    """The outer step of one chunk. Returns its new leaf and checksum in each vector.

    In a run with secure sums it leaves the decoded result in `mean_n`, since the next ranges follow from that.
    """
    codec, mean = run.result_codec, mean_n
    if isinstance(codec, BlockCodec) and run.secure is None:
        mean = codec.parse(result, mean_n.size)
    else:
        codec.decode_into(result, mean_n)
    base_n, *state_n = (vector_N.chunk(chunk) for vector_N in vectors)
    with ExitStack() as writing:
        after = tuple(writing.enter_context(vector_N.writing(chunk)) for vector_N in vectors)
        checksums = run.rule.step(base_n, tuple(state_n), mean, steps, after, peers, step)
        leaves = [state_leaf(number, chunk, chunk_bytes(after_n)) for number, after_n in enumerate(after)]
        return leaves, checksums
