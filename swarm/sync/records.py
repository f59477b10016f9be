"""Fetches commit records from other peers, for `client.py`.

Recent records come from one source at a time, and each is verified in full. A long stretch of old records comes in
batches from many peers at once. If a source fails, everything verified so far is kept, and the caller continues with
another.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from typing import NamedTuple

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, cancel_all
from swarm.net.transport import StreamLostError
from swarm.storage.store import RECORDS_AT_ONCE
from swarm.storage.stored_chain import StoredChain
from swarm.sync.state_server import MAX_RECORDS_PER_REQUEST

_ASK_LIMIT_S = 5.0
_STALL_LIMIT_S = 10.0
SOURCE_LIMIT_S = 60.0
_RECORD_S = 2.0
"""A peer gets `SOURCE_LIMIT_S`, plus this much for each record, so only one that trickles them is abandoned."""
RECENT = 32
"""A record counts as old if its peer has at least this many later ones."""
_BATCH_BYTES = 2 * 1024 * 1024
_BATCH_S = 5.0
"""After this long, a slow peer's batch ends with the records that have arrived."""
_FIRST_BATCH = 16
"""The number of records in a batch while their size is still unknown."""
_BATCHES_AHEAD = 16
_AHEAD_BYTES = _BATCHES_AHEAD * _BATCH_BYTES


RecordSource = Callable[[int], AsyncGenerator[bytes]]
"""Yields unverified records from a given round on, from a peer of the run, an observed peer or a state folder.

If a fault ends it early, it raises ProtocolError or StreamLostError.
"""


def peer_record_source(caller: Caller, peer: PeerId) -> RecordSource:
    """Return a source that requests records from one other peer, for as long as it has more."""

    async def records(next_round: int) -> AsyncGenerator[bytes]:
        until_s = monotonic_s() + SOURCE_LIMIT_S
        while True:
            try:
                stream = await caller.open(peer, wire.GetRecords(next_round), _ASK_LIMIT_S)
            except StreamLostError:
                return  # An unreachable peer has not sent anything faulty.

            count = 0
            with closing(stream):
                while record_frame := await _receive_record(stream, until_s):
                    yield record_frame.record
                    next_round += 1
                    count += 1
                    until_s += _RECORD_S
            if count < MAX_RECORDS_PER_REQUEST:
                return

    return records


async def _receive_record(stream: AuditedStream, until_s: float) -> wire.RecordIs | None:
    """Receive the next record, or return None after the last. Raises ProtocolError if the peer stalls or refuses."""
    limit_s = min(_STALL_LIMIT_S, until_s - monotonic_s())
    try:
        async with asyncio.timeout(max(0.0, limit_s)):
            answer = await stream.receive(wire.RecordIs | wire.Missing | wire.Refusal, wire.MAX_CONTROL_BYTES)
    except TimeoutError:
        raise ProtocolError("then it stalled") from None
    if isinstance(answer, wire.Refusal):
        raise ProtocolError(answer.reason)
    return answer if isinstance(answer, wire.RecordIs) else None


async def verify_records(run: Run, source: RecordSource, position: ChainPosition) -> AsyncGenerator[Decided]:
    """Yield a source's records after `position`, verifying each against the one before.

    Raises:
        ProtocolError: A record does not verify, or the source broke the protocol.
        StreamLostError: The source is gone.
    """
    async with aclosing(source(position.round + 1)) as records:
        async for record in records:
            decided = position.verify(run, record)
            yield decided
            position = ChainPosition.after(run, decided)


async def fetch_records(
    run: Run, source: RecordSource, position: ChainPosition, until: int = wire.MAX_ROUND
) -> list[Decided]:
    """Return a source's records after `position` and up to round `until`, stopping at the first that is faulty."""
    fetched: list[Decided] = []
    with suppress(ProtocolError, StreamLostError):
        async with aclosing(verify_records(run, source, position)) as records:
            async for decided in records:
                fetched.append(decided)
                if decided.value.round >= until:
                    break
    return fetched


class _Arrival(NamedTuple):
    """A record that has arrived but has not been checked yet."""

    peer: PeerId
    record: bytes


@dataclass(eq=False)
class OldRecords:
    """One download of a long stretch of old records, from several peers at once and in a bounded amount of memory.

    Each peer is asked for the earliest batch that nobody else has been asked for. Batches are checked and saved in
    order. A peer that stalls or sends a wrong record is abandoned, and the others take over its rounds. The newest
    `RECENT` records are left to the caller.
    """

    chain: StoredChain
    caller: Caller
    progress: Callable[[int], None]
    """Called with the size in bytes of each saved batch."""
    blame: Callable[[PeerId, str], None]
    """Called with a peer that sent wrong records, and the fault."""

    def __post_init__(self) -> None:
        self._last_old_round: dict[PeerId, int] = {}
        """The peers that have not been abandoned, each with the last round that it should supply."""
        self._arrived: dict[int, _Arrival] = {}
        self._asked: Counter[int] = Counter()
        """For each round, the number of peers that are being asked for it."""
        self._batch_rounds = _FIRST_BATCH
        self._changed = Signal()

    async def take(self, statuses: Mapping[PeerId, wire.Status]) -> None:
        """Extend the chain as far as these peers supply old records. Raises StateError if the disk fails."""
        min_head = self._next_round + 2 * RECENT
        self._last_old_round = {
            peer: status.head - RECENT for peer, status in statuses.items() if status.head >= min_head
        }
        tasks = [asyncio.create_task(self._keep_asking(peer)) for peer in self._last_old_round]
        for task in tasks:
            task.add_done_callback(lambda _: self._changed.fire())

        try:
            while self._has_more():
                for task in tasks:
                    if task.done():
                        task.result()  # Sending a request fails if the ledger's disk is full.
                if self._next_round in self._arrived:
                    await self._save_next_batch()
                    self._changed.fire()
                else:
                    await self._changed.wait()
        finally:
            await cancel_all(*tasks)

    @property
    def _next_round(self) -> int:
        return self.chain.position.round + 1

    def _has_more(self) -> bool:
        """Return whether the next record has arrived, or some peer may still supply it."""
        return self._next_round in self._arrived or self._next_round <= max(self._last_old_round.values(), default=0)

    async def _save_next_batch(self) -> None:
        """Check and save the next records. They all come from one peer, so that a fault can be attributed."""
        first = self._next_round
        peer = self._arrived[first].peer
        batch: list[bytes] = []
        for number in range(first, first + self._batch_rounds):
            arrival = self._arrived.get(number)
            if arrival is None or arrival.peer != peer:
                break
            batch.append(arrival.record)

        try:
            await self.chain.add_batch(batch)
        except ProtocolError as error:
            self._arrived = {number: arrival for number, arrival in self._arrived.items() if arrival.peer != peer}
            self._last_old_round.pop(peer, None)
            self.blame(peer, str(error))
            return

        for number in range(first, self._next_round):
            del self._arrived[number]
        size_bytes = sum(map(len, batch))
        fitting_rounds = _BATCH_BYTES * len(batch) // size_bytes
        self._batch_rounds = max(1, min(RECORDS_AT_ONCE, fitting_rounds))
        self.progress(size_bytes)

    async def _keep_asking(self, peer: PeerId) -> None:
        """Request batches from one peer, until it has no more old records or is abandoned."""
        while self._next_round <= self._last_old_round.get(peer, 0):
            rounds = self._choose_rounds(peer)
            if not rounds:
                await self._changed.wait()
                continue

            self._asked.update(rounds)
            began_s = monotonic_s()
            records = await self._request_batch(peer, rounds)
            self._asked -= Counter(rounds)

            for number, record in zip(rounds, records, strict=False):
                if number >= self._next_round and peer in self._last_old_round:
                    self._arrived.setdefault(number, _Arrival(peer, record))
            if not records or monotonic_s() - began_s > _BATCH_S + _RECORD_S * len(records):
                self._last_old_round.pop(peer, None)
            self._changed.fire()

    def _choose_rounds(self, peer: PeerId) -> list[int]:
        """Return the consecutive rounds to request from a peer now, which may be none."""
        stop = min(self._last_old_round[peer] + 1, self._next_round + _BATCHES_AHEAD * self._batch_rounds)
        first = self._first_unasked(stop)
        max_askers = 0
        if first is None or sum(len(arrival.record) for arrival in self._arrived.values()) > _AHEAD_BYTES:
            # Everything now waits for the next record. Its peer may be slow, so ask a second one for it.
            first = self._next_round
            max_askers = 1

        rounds: list[int] = []
        for number in range(first, min(stop, first + self._batch_rounds)):
            if number in self._arrived or self._asked[number] > max_askers:
                break
            rounds.append(number)
        return rounds

    def _first_unasked(self, stop: int) -> int | None:
        for number in range(self._next_round, stop):
            if number not in self._arrived and not self._asked[number]:
                return number
        return None

    async def _request_batch(self, peer: PeerId, rounds: list[int]) -> list[bytes]:
        """Return the unchecked records of these rounds, or as many as arrive within the limits of size and time."""
        records: list[bytes] = []
        left_bytes = 2 * _BATCH_BYTES
        until_s = monotonic_s() + _BATCH_S
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self.caller.open_bulk(peer, wire.GetRecords(rounds[0], len(rounds)), _STALL_LIMIT_S)
            with closing(stream):
                for _ in rounds:
                    async with asyncio.timeout(_STALL_LIMIT_S):
                        answer = await stream.receive(wire.RecordIs, wire.MAX_CONTROL_BYTES)
                    records.append(answer.record)
                    left_bytes -= len(answer.record)
                    if left_bytes <= 0 or monotonic_s() >= until_s:
                        break
        return records
