"""Keeps the states that other peers are downloading unchanged, while this peer's own state moves on with each round.

Some downloaders need all pieces of a state from the same round. For them, `state_server.py` *pins* that state, either
as a copy-on-write copy of this peer's newest state (its head), or as the open file of a checkpoint. Only a few states
are pinned at a time, and each is released soon after its last download.

A state is identified by its digest, which is the root of a Merkle tree with one *leaf* for each chunk of each vector.
"""

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from swarm.chain.position import stored_state_digest
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import StateError
from swarm.storage.head import Head
from swarm.storage.store import Store
from swarm.vector.digest import chunk_bytes, merkle_root_async, state_leaf
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector, pin_all, release_all

MAX_PINNED_STATES = 2
"""The most states pinned for downloads. Each costs the chunks that rounds have changed since, at most a whole state."""
PINNED_S = 300.0
"""How long a state stays pinned after the last request for it, because a newcomer that was killed may come back."""
_TIMER_SLACK_S = 0.1
"""A timer may fire a little early, in which case the state would stay pinned until the next download."""


class AllStatesInUseError(Exception):
    """No further state can be pinned, because `MAX_PINNED_STATES` others are being downloaded."""


@dataclass
class PinnedState:
    """A state that newcomers are downloading. Its vectors do not change while it is pinned."""

    vectors: Sequence[Readable]
    leaves: tuple[bytes, ...]
    last_used_s: float
    """When it was last requested, or a download of it last ended, on the monotonic clock."""
    active_downloads: int = 0

    def release(self) -> None:
        """Release the vectors that were copied from the head. A checkpoint's file closes by itself."""
        release_all([vector_N for vector_N in self.vectors if isinstance(vector_N, StoredVector)])


class PinnedStates:
    """The states that one peer has pinned for downloads."""

    def __init__(self, run: Run, store: Store) -> None:
        self._run = run
        self._store = store
        self._states: dict[bytes, PinnedState] = {}
        """The states by digest rather than by round, because a switch of chains gives a round another state."""
        self._pinning = asyncio.Lock()

    async def pin(self, round_number: int, head: Head) -> PinnedState | None:
        """Pin and return the state after a round, or return None if this peer does not have it.

        Raises:
            AllStatesInUseError: There is no place for another state.
        """
        is_head = round_number == head.round
        digest = head.state_digest if is_head else stored_state_digest(self._run, self._store.load_record, round_number)
        if digest is None:
            return None

        async with self._pinning:  # If many newcomers come at once, the state is still hashed only once.
            self._release_expired()
            state = self._states.get(digest)
            if state is None:
                state = await self._add(round_number, head, digest)
            if state is not None:
                state.last_used_s = monotonic_s()
            return state

    @contextmanager
    def downloading(self, state: PinnedState) -> Generator[None]:
        """Keep a state pinned while the block serves a download of it, and for `PINNED_S` afterwards."""
        state.active_downloads += 1
        try:
            yield
        finally:
            state.active_downloads -= 1
            state.last_used_s = monotonic_s()
            asyncio.get_running_loop().call_later(PINNED_S + _TIMER_SLACK_S, self._release_expired)

    def unpin(self, digest: bytes) -> None:
        """Release the state with this digest, if it is pinned."""
        state = self._states.pop(digest, None)
        if state is not None:
            state.release()

    def _release_expired(self) -> None:
        """Release the states that nobody has requested for `PINNED_S`."""
        now_s = monotonic_s()
        for digest, state in list(self._states.items()):
            if not state.active_downloads and now_s - state.last_used_s >= PINNED_S:
                self.unpin(digest)

    async def _add(self, round_number: int, head: Head, digest: bytes) -> PinnedState | None:
        """Load and pin a new state. At the limit, it replaces the idle state that was used longest ago."""
        idle_digests = [other for other, state in self._states.items() if not state.active_downloads]
        if len(self._states) >= MAX_PINNED_STATES and not idle_digests:
            raise AllStatesInUseError

        # Load first, so that a request for a state that is not here evicts nothing.
        new_state = await self._load_state(round_number, head, digest)
        if new_state is None:
            return None

        if len(self._states) >= MAX_PINNED_STATES:
            self.unpin(min(idle_digests, key=lambda other: self._states[other].last_used_s))
        self._states[digest] = new_state
        return new_state

    async def _load_state(self, round_number: int, head: Head, digest: bytes) -> PinnedState | None:
        """Return a round's state from the head or a checkpoint, or None if this peer has none with that digest."""
        is_head = round_number == head.round
        vectors = head.vectors if is_head else await self._store.fetch_snapshot(round_number)
        if vectors is None:
            vectors = ()

        try:
            leaves = head.leaves if is_head and head.leaves else await self._compute_leaves(vectors)
        except StateError:
            return None
        if await merkle_root_async(leaves) != digest:
            return None
        return PinnedState(pin_all(head.vectors) if is_head else vectors, leaves, monotonic_s())

    async def _compute_leaves(self, vectors: Sequence[Readable]) -> tuple[bytes, ...]:
        """Hash a state chunk by chunk, letting other tasks run in between."""
        grid = self._run.grid
        leaves: list[bytes] = []
        for vector, vector_N in enumerate(vectors):
            for chunk in range(grid.chunks):
                leaves.append(state_leaf(vector, chunk, chunk_bytes(vector_N[grid.bounds(chunk)])))
                await asyncio.sleep(0)
        return tuple(leaves)
