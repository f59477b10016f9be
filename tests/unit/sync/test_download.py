"""Tests of downloading a state from several source peers, of which some are faulty, slow or silent."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import Signal
from swarm.sync.download import Download
from swarm.sync.download_file import Target
from swarm.sync.download_slots import BUSY, KEEP_ALIVE_EVERY_S
from swarm.sync.partial import DownloadStore
from swarm.sync.state_server import MAX_NEWCOMERS
from swarm.sync.upload import SHARE, Upload
from swarm.vector.digest import chunk_bytes, state_leaves
from tests.long import long_after
from tests.simulation import make_charter, peer_identity
from tests.unit.chain.samples import make_chain
from tests.unit.sync.source_peers import NEWCOMER, Answer, SourcePeers

CHUNKS = 64
CHUNK_ELEMENTS = 256
RUN = Run(make_charter(3, elements=CHUNKS * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS))
CHAIN = make_chain(RUN, 1)
HEAD = CHAIN[0].after
VECTORS = tuple(vector_N[:] for vector_N in HEAD.vectors)
PIECES = len(VECTORS) * CHUNKS
PIECE_BYTES = 4 * CHUNK_ELEMENTS
LEAVES = state_leaves(RUN.grid, HEAD.base_N, HEAD.outer_VN)
TARGET = Target(1, HEAD.state_digest)
FEW = Run(make_charter(3, elements=2 * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS))
"""A run with few pieces, for sources that take a long time over each."""
FEW_CHAIN = make_chain(FEW, 1)


class PacedCrowd(SourcePeers):
    """Honest sources that serve ten pieces a second, unless a test sets another rate."""

    def __init__(self) -> None:
        super().__init__(RUN, CHAIN)

    async def add_paced(self, number: int, *, per_s: float = 10.0) -> PeerId:
        return await self.add(number, upload=capped(per_s))


def capped(per_s: float) -> Upload:
    """Return an uplink that stays in a round's data phase, and allows `per_s` pieces a second."""
    upload = Upload(lambda: round(per_s * 8 * PIECE_BYTES / SHARE))
    upload.on_event(events.RosterReady(round=2, attempt=1, leader="", peers=(), form_s=0.0))
    return upload


def piece(index: int) -> bytes:
    vector, chunk = divmod(index, CHUNKS)
    return bytes(chunk_bytes(VECTORS[vector][RUN.grid.bounds(chunk)]))


class Asker:
    """A client that downloads the state from source peers, and measures the time."""

    def __init__(self, crowd: SourcePeers, partials: DownloadStore | None = None) -> None:
        self.crowd = crowd
        self.bad_sources: set[PeerId] = set()
        self.download = Download(
            RUN, crowd.caller(), partials or crowd.partials, TARGET, self.bad_sources, crowd.seen.append
        )
        self.seconds = 0.0

    async def run(self, source_peers: Sequence[PeerId]) -> bool:
        """Downloads the state, and compares it bit by bit. False if it did not come."""
        began_s = monotonic_s()
        vectors = await self.download.run(source_peers)
        self.seconds = monotonic_s() - began_s
        if vectors is None:
            return False
        assert [vector_N[:].tobytes() for vector_N in vectors] == [vector_N.tobytes() for vector_N in VECTORS]
        return True

    @property
    def received(self) -> int:
        """The number of whole pieces that came."""
        return self.download.received_bytes // PIECE_BYTES


class Count:
    """Counts the whole pieces that each source sends to the newcomer from now on."""

    def __init__(self, crowd: SourcePeers) -> None:
        self.of = Counter[PeerId]()
        self._changed = Signal()
        crowd.network.on_frame = self._on_frame

    def _on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        if target == NEWCOMER.peer_id and len(frame) > PIECE_BYTES:
            self.of[source] += 1
            self._changed.fire()

    async def reaches(self, source_peer: PeerId, pieces: int) -> None:
        while self.of[source_peer] < pieces:
            await self._changed.wait()


def bending(bend: Answer | None = None, *, every: int = 1) -> Answer:
    """Gives the right leaves, but one wrong bit in each piece whose index is a multiple of `every`."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetState):
            return False
        await stream.send(wire.StateIs(LEAVES))
        while True:
            for index in request.wanted:
                data = bytearray(piece(index))
                data[17] ^= 4 if index % every == 0 else 0
                await stream.send(wire.StateChunk(index, bytes(data)))
            request = await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)

    return answer


async def stop_after_the_leaves(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(LEAVES))
    await asyncio.sleep(100_000)
    return True


async def give_without_end(stream: AuditedStream, request: wire.Request) -> bool:
    """A good piece, again and again."""
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(LEAVES))
    wanted = (await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)).wanted
    while True:
        await stream.send(wire.StateChunk(wanted[0], piece(wanted[0])))


async def one_endless_frame(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(LEAVES))
    wanted = (await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)).wanted
    await stream.send(wire.StateChunk(wanted[0], bytes(100 * PIECE_BYTES)))
    return True


async def leaves_without_end(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(LEAVES * 50))
    return True


def sized(length: int) -> Answer:
    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetState):
            return False
        await stream.send(wire.StateIs(LEAVES))
        wanted = (await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)).wanted
        await stream.send(wire.StateChunk(wanted[0], piece(wanted[0])[:length].ljust(length, b"\0")))
        return True

    return answer


async def another_runs_state(stream: AuditedStream, request: wire.Request) -> bool:
    """Consistent in itself: leaves and pieces of a state that this run never had."""
    if not isinstance(request, wire.GetState):
        return False
    foreign = [np.full(RUN.grid.elements, 3.0, np.float32) for _ in VECTORS]
    await stream.send(wire.StateIs(state_leaves(RUN.grid, foreign[0], foreign[1:])))
    return True


def test_rates_of_all_sources_add_up() -> None:
    async def main(source_count: int) -> float:
        crowd = PacedCrowd()
        client = Asker(crowd)
        assert await client.run([await crowd.add_paced(50 + number) for number in range(source_count)])
        assert client.received <= PIECES + 2 * source_count
        return client.seconds

    alone_s = run_virtual(main(1))
    assert alone_s == pytest.approx(PIECES / 10, rel=0.05)
    assert run_virtual(main(4)) == pytest.approx(alone_s / 4, rel=0.15)


def test_work_shifts_from_slow_sources_to_fast_ones() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        slow = await crowd.add_paced(50, per_s=0.5)
        fast = await crowd.add_paced(51)
        count = Count(crowd)
        client = Asker(crowd)
        assert await client.run([slow, fast])
        assert client.seconds < 1.1 * PIECES / 10
        assert count.of[fast] > 0.9 * PIECES
        assert count.of[slow] > 0

    run_virtual(main())


@pytest.mark.parametrize("bad_sources", [1, 2])
def test_source_that_corrupts_every_piece_costs_one_piece_and_no_wrong_byte(bad_sources: int) -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        bad = [await crowd.add(50 + number, bending()) for number in range(bad_sources)]
        good = [await crowd.add_paced(60 + number) for number in range(2)]
        client = Asker(crowd)
        assert await client.run([*bad, *good])
        assert client.bad_sources == set(bad)
        assert client.received <= PIECES + bad_sources + 4
        assert client.seconds < 1.15 * PIECES / 20
        assert all("not what its digest says" in crowd.lost()[peer] for peer in bad)
        assert [crowd.asked.count(peer) for peer in bad] == [1] * bad_sources  # never asked again

    run_virtual(main())


def test_source_that_sometimes_corrupts_pieces_does_not_spoil_the_download() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        bad = await crowd.add(50, bending(every=40))
        good = await crowd.add_paced(51)
        client = Asker(crowd)
        assert await client.run([bad, good])
        assert client.bad_sources <= {bad}

    run_virtual(main())


def test_silent_source_does_not_delay_the_others() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        silent = await crowd.add(50, stop_after_the_leaves)
        good = await crowd.add_paced(51)
        client = Asker(crowd)
        assert await client.run([silent, good])
        assert client.seconds < 1.1 * PIECES / 10
        assert client.bad_sources == set()

    run_virtual(main())


REFUSED: dict[str, tuple[Answer, str]] = {
    "wrong size: short": (sized(PIECE_BYTES - 4), "not what its digest says"),
    "wrong size: long": (sized(PIECE_BYTES + 4), "not what its digest says"),
    "wrong size: none": (sized(0), "not what its digest says"),
    "wrong digest": (bending(), "not what its digest says"),
    "endless stream: pieces": (give_without_end, "which it was not asked for"),
    "endless stream: one frame": (one_endless_frame, "bytes where at most"),
    "endless stream: leaves": (leaves_without_end, "bytes where at most"),
    "another run's state": (another_runs_state, "not the one that its quorum signed"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_source_that_violates_the_protocol_is_dropped_and_others_supply_the_state(name: str) -> None:
    answer, reason = REFUSED[name]

    async def main() -> None:
        crowd = PacedCrowd()
        bad = await crowd.add(50, answer)
        good = await crowd.add_paced(51)
        client = Asker(crowd)
        assert await client.run([bad, good])
        assert client.bad_sources == {bad}
        assert reason in crowd.lost()[bad]
        assert client.received < PIECES + 110
        lonely = Asker(crowd, DownloadStore(RUN, None, crowd.said.append))
        assert not await lonely.run([bad])

    run_virtual(main())


def test_busy_source_is_asked_again() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        until_s = 60.0

        async def busy(stream: AuditedStream, request: wire.Request) -> bool:
            if isinstance(request, wire.GetState) and monotonic_s() < until_s:
                await stream.send(wire.Refusal(BUSY, "later"))
                return True
            return False

        client = Asker(crowd)
        assert await client.run([await crowd.add(50, busy)])
        assert until_s < client.seconds < until_s + 2 * PIECES / 10

    run_virtual(main())


def test_briefly_unreachable_source_is_used_again() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        count = Count(crowd)
        source = await crowd.add_paced(50)
        client = Asker(crowd)
        running = asyncio.create_task(client.run([source]))
        await count.reaches(source, 30)
        crowd.network.partition([NEWCOMER.peer_id], [source])
        await asyncio.sleep(1.0)
        crowd.network.heal()
        assert await running
        assert client.received < PIECES + 5  # pieces from before the cut count

    run_virtual(main())


def test_interrupted_download_resumes(tmp_path: Path) -> None:
    """The pieces survive on disk, as after SIGKILL. The loop is real, since files are written in threads."""

    async def first() -> int:
        crowd = SourcePeers(RUN, CHAIN)
        count = Count(crowd)
        source = await crowd.add(50)
        partials = DownloadStore(RUN, tmp_path, print)
        running = asyncio.create_task(Asker(crowd, partials).run([source]))
        await count.reaches(source, 70)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return len((await partials.open(TARGET)).verified)

    async def second() -> tuple[int, int]:
        crowd = SourcePeers(RUN, CHAIN)
        liar = await crowd.add(51, bending())
        source = await crowd.add(50)
        partials = DownloadStore(RUN, tmp_path, print)
        assert partials.target() == TARGET
        client = Asker(crowd, partials)
        assert await client.run([liar, source])
        progress = [event for event in crowd.seen if isinstance(event, events.StateProgress)]
        assert progress[-1].pieces == progress[-1].pieces_total == PIECES
        return progress[0].pieces, client.received

    kept = asyncio.run(first())
    assert 20 < kept < PIECES
    (path,) = tmp_path.iterdir()
    data = bytearray(path.read_bytes())
    data[5] ^= 1  # in the header, which costs no piece
    data[5 - 4 * len(VECTORS) * RUN.grid.elements] ^= 1  # a byte that the disk has changed: that piece is fetched again
    path.write_bytes(data)
    begun, received = asyncio.run(second())
    assert kept - 2 <= begun <= kept - 1  # one piece may have been on its way to the disk
    assert received <= PIECES - begun + 4


def test_progress_is_reported_periodically() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        assert await Asker(crowd).run([await crowd.add_paced(50), await crowd.add_paced(51)])
        progress = [event for event in crowd.seen if isinstance(event, events.StateProgress)]
        assert 8 <= len(progress) <= 20
        assert (progress[-1].pieces, progress[-1].bytes_total) == (PIECES, PIECES * PIECE_BYTES)
        middle = progress[len(progress) // 2]
        assert middle.donors == 2
        assert middle.bytes_per_s == pytest.approx(20 * PIECE_BYTES, rel=0.3)

    run_virtual(main())


def test_download_fails_if_no_source_has_the_state() -> None:
    async def nothing(stream: AuditedStream, request: wire.Request) -> bool:
        await stream.send(wire.Missing())
        return True

    async def main() -> None:
        crowd = PacedCrowd()
        assert not await Asker(crowd).run([])
        assert not await Asker(crowd).run([await crowd.add(50, nothing)])

    run_virtual(main())


def test_rate_limited_source_is_not_mistaken_for_a_stalled_one() -> None:
    """The only source delays every piece by 40 s, which is longer than a source may stay silent."""

    async def main() -> None:
        crowd = SourcePeers(FEW, FEW_CHAIN)
        began_s = monotonic_s()
        head = FEW_CHAIN[0].after
        target = Target(1, head.state_digest)
        bad_sources = set[PeerId]()
        download = Download(FEW, crowd.caller(), crowd.partials, target, bad_sources, crowd.seen.append)
        vectors = await download.run([await crowd.add(50, upload=capped(1 / 40))])
        assert vectors is not None
        assert vectors[0][:].tobytes() == head.base_N[:].tobytes()
        assert monotonic_s() - began_s == pytest.approx(2 * FEW.grid.chunks * 40, rel=0.05)
        assert crowd.lost() == {}

    run_virtual(main())


def test_four_newcomers_all_finish_downloading_from_a_slow_source() -> None:
    """As on links that no round has measured, each of the four newcomers waits for 33.6 s for a piece."""

    async def main() -> None:
        crowd = SourcePeers(FEW, FEW_CHAIN)
        source = await crowd.add(50, upload=capped(per_s=4 / 33.6))
        target = Target(1, FEW_CHAIN[0].after.state_digest)
        done = list[bool]()

        async def come(number: int) -> None:
            caller = crowd.caller(peer_identity(number))
            partials = DownloadStore(FEW, None, crowd.said.append)
            download = Download(FEW, caller, partials, target, set(), crowd.seen.append)
            done.append(await download.run([source]) is not None)

        await asyncio.gather(*(come(60 + number) for number in range(MAX_NEWCOMERS)))
        assert done == [True] * MAX_NEWCOMERS
        assert crowd.lost() == {}

    run_virtual(main())


async def wait_for_ever(stream: AuditedStream, request: wire.Request) -> bool:
    """Send the right leaves, and then `Waiting` messages for ever."""
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(LEAVES))
    while True:
        await stream.send(wire.Waiting(0, 0))
        await asyncio.sleep(KEEP_ALIVE_EVERY_S)


async def wait_without_a_pause(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(LEAVES))
    while True:
        await stream.send(wire.Waiting(0, 0))


@pytest.mark.parametrize("answer", long_after(1, [wait_for_ever, wait_without_a_pause]))
def test_source_that_only_sends_keepalives_is_dropped_and_delays_nobody(answer: Answer) -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        bad = await crowd.add(50, answer)
        good = await crowd.add_paced(51)
        client = Asker(crowd)
        assert await client.run([bad, good])
        assert client.seconds < 1.1 * PIECES / 10
        lonely = Asker(crowd, DownloadStore(RUN, None, crowd.said.append))
        assert not await lonely.run([bad])
        assert lonely.seconds < 700
        assert "gave no piece" in crowd.lost()[bad]

    run_virtual(main())


def test_silent_source_is_dropped_in_time() -> None:
    async def main() -> None:
        crowd = PacedCrowd()
        client = Asker(crowd)
        assert not await client.run([await crowd.add(50, stop_after_the_leaves)])
        assert client.seconds < 35

    run_virtual(main())
