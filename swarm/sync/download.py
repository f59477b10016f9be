"""Downloads one state from many peers (sources) at once, and checks each piece against its Merkle leaf.

A piece is one chunk of one of the state's vectors. A source first sends all leaves, whose Merkle root must be the
digest that a quorum signed. `catchup.py` decides which state is wanted, and `sources.py` schedules the requests.
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore, PartialState
from swarm.sync.piece_scheduler import PieceScheduler
from swarm.sync.sources import STALL_LIMIT_S, PieceDownload
from swarm.vector.digest import LEAF_BYTES, chunk_bytes, merkle_root_async, state_leaf
from swarm.vector.grid import FLOAT32
from swarm.vector.stored import StoredVector

_PROGRESS_EVERY_S = 0.5
_LEAF_OVERHEAD_BYTES = 8
"""The bytes that msgpack adds to each leaf in a frame."""


class Download(PieceDownload):
    """One attempt to download the state `target`. If it fails, its pieces stay in `partials` for the next one."""

    def __init__(
        self,
        run: Run,
        caller: Caller,
        partials: DownloadStore,
        target: Target,
        bad_sources: set[PeerId],
        sink: events.Sink,
        *,
        follows: bool = False,
    ) -> None:
        """Prepare a download.

        Args:
            bad_sources: The sources that must not be asked. Those that send wrong leaves or pieces are added to it.
            follows: Whether the caller moves to the next state after a commit, so that sources need not pin this one.
        """

        def report(source: PeerId, reason: str) -> None:
            # Events call a source peer a "donor".
            sink(events.PeerLost(round=target.round, peer=source, role="donor", reason=reason))

        super().__init__(caller, bad_sources, report, "the state")
        self._run = run
        self._poll_interval_s = run.min_heartbeat_s
        self._partials = partials
        self._target = target
        self._sink = sink
        self.follows = follows
        self.has_new_pieces = False
        """Whether any missing piece has arrived."""
        self._partial: PartialState
        """The pieces so far. It is opened only once a source has shown the leaves, so earlier pieces are not lost."""
        self.leaves: tuple[bytes, ...] = ()
        """The state's Merkle leaves, which are empty until a source has shown them."""
        self._opening = asyncio.Lock()
        self._reported_s = monotonic_s()
        self._reported_bytes = 0

    async def run(self, sources: Sequence[PeerId]) -> tuple[StoredVector, ...] | None:
        """Download the state and return its vectors, or None if these sources cannot complete it."""
        await self.gather(sources)
        return self.vectors

    @property
    def was_offered(self) -> bool:
        """Whether any source has shown that it has the state."""
        return bool(self.leaves)

    @property
    def vectors(self) -> tuple[StoredVector, ...] | None:
        """The state's vectors, which still belong to `partials`, or None while pieces are missing."""
        return self._partial.vectors if self._is_complete else None

    def _request(self, wanted: tuple[int, ...]) -> wire.Frame:
        return wire.GetState(self._target.round, wanted, self.follows)

    async def _receive_digests(self, stream: AuditedStream) -> wire.Missing | wire.Refusal | None:
        """Receive a source's leaves, and check them against the target's digest."""
        piece_count = (1 + self._run.outer_optimizer.vectors) * self._run.grid.chunks
        limit_bytes = piece_count * (LEAF_BYTES + _LEAF_OVERHEAD_BYTES) + wire.MAX_CHUNK_OVERHEAD_BYTES
        # The source may first have to read the state from its disk and hash it.
        async with asyncio.timeout(STALL_LIMIT_S + 2 * self._run.state_pass_s):
            answer = await stream.receive(wire.StateIs | wire.Missing | wire.Refusal, limit_bytes)
        if not isinstance(answer, wire.StateIs):
            return answer
        if len(answer.leaves) != piece_count or await merkle_root_async(answer.leaves) != self._target.state_digest:
            raise ProtocolError("its state is not the one that its quorum signed")

        async with self._opening:
            if self._pieces is None:
                await self._schedule_missing(answer.leaves)
        return None

    async def _schedule_missing(self, leaves: tuple[bytes, ...]) -> None:
        """Find out which pieces of an earlier download match the leaves, and schedule all others."""
        partial = await self._partials.open(self._target)
        self._partial = partial
        self.leaves = leaves
        grid = self._run.grid
        while partial.unchecked:
            index = partial.unchecked.pop()
            vector, chunk = divmod(index, grid.chunks)
            if state_leaf(vector, chunk, chunk_bytes(partial.vectors[vector].chunk(chunk))) == leaves[index]:
                partial.verified.add(index)
            await asyncio.sleep(0)

        # Download chunk by chunk, because an outer step can be applied only to a chunk that is complete in all vectors.
        by_chunk = sorted(range(len(leaves)), key=lambda index: index % grid.chunks)
        self._pieces = PieceScheduler(index for index in by_chunk if index not in partial.verified)
        self._report_progress(is_due=True)
        self._changed.fire()

    async def _receive(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Waiting | wire.Missing:
        limit_bytes = FLOAT32.itemsize * self._run.grid.chunk_elements + wire.MAX_CHUNK_OVERHEAD_BYTES
        # The stall limit is meant for chunks of the default size, and this run's are `chunk_size_ratio` times as large.
        async with asyncio.timeout(STALL_LIMIT_S * self._run.chunk_size_ratio + self._run.chunk_transfer_s):
            answer = await stream.receive(wire.StateChunk | wire.Waiting | wire.Missing, limit_bytes)
        return (answer.index, answer.data) if isinstance(answer, wire.StateChunk) else answer

    def _is_valid(self, index: int, data: bytes) -> bool:
        vector, chunk = divmod(index, self._run.grid.chunks)
        return state_leaf(vector, chunk, data) == self.leaves[index]

    async def _keep(self, index: int, data: bytes) -> None:
        self.has_new_pieces = True
        await self._partials.keep(self._partial, index, data)

    def _distrust(self, source: PeerId) -> None:
        self._partials.distrust(source)

    def _report_progress(self, *, is_due: bool) -> None:
        """Emit a progress event if one is due, and otherwise at most every `_PROGRESS_EVERY_S`."""
        assert self._pieces is not None
        now_s = monotonic_s()
        if not is_due and now_s - self._reported_s < _PROGRESS_EVERY_S:
            return
        self._sink(
            events.StateProgress(
                round=self._target.round,
                pieces=len(self.leaves) - self._pieces.missing_count,
                pieces_total=len(self.leaves),
                bytes_total=self._run.state_bytes,
                bytes_received=self.received_bytes,
                bytes_per_s=(self.received_bytes - self._reported_bytes) / max(now_s - self._reported_s, 1e-6),
                donors=len(self._active),
            )
        )
        self._reported_s = now_s
        self._reported_bytes = self.received_bytes
