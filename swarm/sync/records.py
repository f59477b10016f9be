"""Fetches records: new ones from one source, each verified in full, and old ones in batches from many donors.

If a source fails, everything verified so far is kept, and the caller (`client.py`) goes on with another.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from itertools import takewhile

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
from swarm.sync.donor import MAX_RECORDS_PER_REQUEST

_ASK_LIMIT_S = 5.0
_STALL_LIMIT_S = 10.0
DONOR_LIMIT_S = 60.0
_RECORD_S = 2.0
"""A donor has `DONOR_LIMIT_S` for its records, and this much more for each. So only one that trickles them is left."""
RECENT = 32
"""A record is old if its donor has so many later ones."""
_BATCH_BYTES = 2 * 1024 * 1024
_BATCH_S = 5.0
"""A slow donor hands in what it has sent by then."""
_FIRST_BATCH = 16
"""Records in a batch while their size is unknown."""
_BATCHES_AHEAD = 16
_AHEAD_BYTES = _BATCHES_AHEAD * _BATCH_BYTES


RecordSource = Callable[[int], AsyncGenerator[bytes]]
"""Gives unverified records from a round on: those of a donor, of an observed peer, or of a state folder.

It raises ProtocolError or StreamLostError with the fault that ends it early.
"""


def donor_source(caller: Caller, donor: PeerId) -> RecordSource:
    async def records(first: int) -> AsyncGenerator[bytes]:
        until_s, count = monotonic_s() + DONOR_LIMIT_S, MAX_RECORDS_PER_REQUEST
        while count >= MAX_RECORDS_PER_REQUEST:
            try:
                stream, count = await caller.open(donor, wire.GetRecords(first), _ASK_LIMIT_S), 0
            except StreamLostError:
                return  # a lost donor is no fault of its records
            with closing(stream):
                while (record := await _next_record(stream, until_s)) is not None:
                    yield record
                    first, count, until_s = first + 1, count + 1, until_s + _RECORD_S

    return records


async def _next_record(stream: AuditedStream, until_s: float) -> bytes | None:
    try:
        async with asyncio.timeout(max(0.0, min(_STALL_LIMIT_S, until_s - monotonic_s()))):
            answer = await stream.receive(wire.RecordIs | wire.Missing | wire.Refusal, wire.MAX_CONTROL_BYTES)
    except TimeoutError:
        raise ProtocolError("then it stalled") from None
    if isinstance(answer, wire.Refusal):
        raise ProtocolError(answer.reason)
    return answer.record if isinstance(answer, wire.RecordIs) else None


async def verify_records(run: Run, source: RecordSource, mark: ChainPosition) -> AsyncGenerator[Decided]:
    """A source's records after `mark`, each verified from the one before. Raises ProtocolError or StreamLostError."""
    async with aclosing(source(mark.round + 1)) as records:
        async for record in records:
            yield (decided := mark.verify(run, record))
            mark = ChainPosition.after(run, decided)


async def fetch_records(
    run: Run, source: RecordSource, mark: ChainPosition, until: int = wire.MAX_ROUND
) -> list[Decided]:
    """A source's records after `mark` up to round `until`, as far as they verify."""
    found: list[Decided] = []
    with suppress(ProtocolError, StreamLostError):
        async with aclosing(verify_records(run, source, mark)) as records:
            async for decided in records:
                found.append(decided)
                if decided.value.round >= until:
                    break
    return found


@dataclass(eq=False)
class OldRecords:
    """One fetch of a long stretch of old records: in batches, from several donors at once, in a fixed amount of memory.

    Each donor is asked for the first records that nobody has been asked for. Batches are checked in order and saved. A
    donor that stalls or gives a wrong record is left, and others get its rounds. The newest records are not fetched.
    """

    chain: StoredChain
    caller: Caller
    progress: Callable[[int], None]
    """Gets the bytes of each saved batch."""
    blame: Callable[[PeerId, str], None]
    """Gets a donor of wrong records, with their fault."""

    def __post_init__(self) -> None:
        self._until: dict[PeerId, int] = {}
        """The donors that have not been left, each with its last old round."""
        self._arrived: dict[int, tuple[PeerId, bytes]] = {}
        self._asked: Counter[int] = Counter()
        """How many donors are being asked for a round."""
        self._batch = _FIRST_BATCH
        self._changed = Signal()

    async def take(self, statuses: Mapping[PeerId, wire.Status]) -> None:
        """Goes as far as these donors give old records. Raises StateError if the disk refuses."""
        least = self._next + 2 * RECENT
        self._until = {donor: status.head - RECENT for donor, status in statuses.items() if status.head >= least}
        asking = [asyncio.create_task(self._keep_asking(donor)) for donor in self._until]
        for task in asking:
            task.add_done_callback(lambda _: self._changed.fire())
        try:
            while self._next in self._arrived or self._next <= max(self._until.values(), default=0):
                for task in filter(asyncio.Task[None].done, asking):
                    task.result()  # the ledger's disk may be full
                if self._next in self._arrived:
                    await self._check_next()
                    self._changed.fire()
                else:
                    await self._changed.wait()
        finally:
            await cancel_all(*asking)

    @property
    def _next(self) -> int:
        return self.chain.mark.round + 1

    async def _check_next(self) -> None:
        """Checks and saves the next records, as far as they come from one donor."""
        first, arrived = self._next, self._arrived
        donor = arrived[first][0]
        rounds = takewhile(lambda n: n in arrived and arrived[n][0] == donor, range(first, first + self._batch))
        batch = [arrived[number][1] for number in rounds]
        try:
            await self.chain.add_batch(batch)
        except ProtocolError as error:
            self._arrived = {number: each for number, each in arrived.items() if each[0] != donor}
            self._until.pop(donor, None)
            self.blame(donor, str(error))
            return
        for number in range(first, self._next):
            del arrived[number]
        size_bytes = sum(map(len, batch))
        self._batch = max(1, min(RECORDS_AT_ONCE, _BATCH_BYTES * len(batch) // size_bytes))
        self.progress(size_bytes)

    async def _keep_asking(self, donor: PeerId) -> None:
        while self._next <= self._until.get(donor, 0):
            rounds = self._rounds_for(donor)
            if not rounds:
                await self._changed.wait()
                continue
            self._asked.update(rounds)
            began_s, found = monotonic_s(), await self._ask(donor, rounds)
            self._asked -= Counter(rounds)
            for number, record in zip(rounds, found, strict=False):
                if number >= self._next and donor in self._until:
                    self._arrived.setdefault(number, (donor, record))
            if not found or monotonic_s() - began_s > _BATCH_S + _RECORD_S * len(found):
                self._until.pop(donor, None)
            self._changed.fire()

    def _rounds_for(self, donor: PeerId) -> list[int]:
        """The rounds to ask a donor for now."""
        ahead = range(self._next, min(self._until[donor] + 1, self._next + _BATCHES_AHEAD * self._batch))
        first = next((n for n in ahead if n not in self._arrived and not self._asked[n]), None)
        if first is None or sum(len(record) for _, record in self._arrived.values()) > _AHEAD_BYTES:
            # All wait for the next record, so a second donor is asked for it. The first may be slow.
            first, asked = self._next, 1
        else:
            asked = 0
        rounds = range(first, min(ahead.stop, first + self._batch))
        return list(takewhile(lambda n: n not in self._arrived and self._asked[n] <= asked, rounds))

    async def _ask(self, donor: PeerId, rounds: list[int]) -> list[bytes]:
        """The first of these records, unchecked; none if the donor fails."""
        found: list[bytes] = []
        left_bytes, until_s = 2 * _BATCH_BYTES, monotonic_s() + _BATCH_S
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self.caller.open_bulk(donor, wire.GetRecords(rounds[0], len(rounds)), _STALL_LIMIT_S)
            with closing(stream):
                while not found or (len(found) < len(rounds) and left_bytes > 0 and monotonic_s() < until_s):
                    async with asyncio.timeout(_STALL_LIMIT_S):
                        found.append((await stream.receive(wire.RecordIs, wire.MAX_CONTROL_BYTES)).record)
                    left_bytes -= len(found[-1])
        return found
