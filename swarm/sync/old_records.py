"""Fetches a long stretch of old commit records in batches from many peers at once, for `client.py`.

Only their links and votes are checked. The newest records are fetched and verified one by one instead (`records.py`).
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import NamedTuple

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, cancel_all
from swarm.net.transport import StreamLostError
from swarm.storage.store import RECORDS_AT_ONCE
from swarm.storage.stored_chain import StoredChain
from swarm.sync.records import SECONDS_PER_RECORD, STALL_LIMIT_S

RECENT = 32
"""A record counts as old if its peer has at least this many later ones."""
_BATCH_BYTES = 2 * 1024 * 1024
_BATCH_S = 5.0
"""After this long, a slow peer's batch ends with the records that have arrived."""
_FIRST_BATCH_ROUNDS = 16
"""The number of records in a batch while their size is still unknown."""
_BATCHES_AHEAD = 16
_AHEAD_BYTES = _BATCHES_AHEAD * _BATCH_BYTES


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
        self._request_counts: Counter[int] = Counter()
        """For each round, the number of peers that are being asked for it."""
        self._batch_rounds = _FIRST_BATCH_ROUNDS
        self._changed = Signal()

    async def fetch_from(self, statuses: Mapping[PeerId, wire.Status]) -> None:
        """Extend the chain as far as these peers supply old records. Raises StateError if the disk fails."""
        # A peer takes part only if it has at least `RECENT` old records that this chain lacks.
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

            self._request_counts.update(rounds)
            began_s = monotonic_s()
            records = await self._request_batch(peer, rounds)
            self._request_counts -= Counter(rounds)

            for number, record in zip(rounds, records, strict=False):
                if number >= self._next_round and peer in self._last_old_round:
                    self._arrived.setdefault(number, _Arrival(peer, record))
            if not records or monotonic_s() - began_s > _BATCH_S + SECONDS_PER_RECORD * len(records):
                self._last_old_round.pop(peer, None)
            self._changed.fire()

    def _choose_rounds(self, peer: PeerId) -> list[int]:
        """Return the consecutive rounds to request from a peer now, which may be none."""
        stop = min(self._last_old_round[peer] + 1, self._next_round + _BATCHES_AHEAD * self._batch_rounds)
        first = self._first_unasked(stop)
        max_other_requests = 0
        if first is None or sum(len(arrival.record) for arrival in self._arrived.values()) > _AHEAD_BYTES:
            # Everything now waits for the next record. Its peer may be slow, so ask a second one for it.
            first = self._next_round
            max_other_requests = 1

        rounds: list[int] = []
        for number in range(first, min(stop, first + self._batch_rounds)):
            if number in self._arrived or self._request_counts[number] > max_other_requests:
                break
            rounds.append(number)
        return rounds

    def _first_unasked(self, stop: int) -> int | None:
        for number in range(self._next_round, stop):
            if number not in self._arrived and not self._request_counts[number]:
                return number
        return None

    async def _request_batch(self, peer: PeerId, rounds: list[int]) -> list[bytes]:
        """Return the unchecked records of these rounds, or as many as arrive within the limits of size and time."""
        records: list[bytes] = []
        left_bytes = 2 * _BATCH_BYTES
        until_s = monotonic_s() + _BATCH_S
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self.caller.open_bulk(peer, wire.GetRecords(rounds[0], len(rounds)), STALL_LIMIT_S)
            with closing(stream):
                for _ in rounds:
                    async with asyncio.timeout(STALL_LIMIT_S):
                        answer = await stream.receive(wire.RecordIs, wire.MAX_CONTROL_BYTES)
                    records.append(answer.record)
                    left_bytes -= len(answer.record)
                    if left_bytes <= 0 or monotonic_s() >= until_s:
                        break
        return records
