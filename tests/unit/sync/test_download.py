"""Tests of downloading a state from several source peers, of which some are faulty, slow or silent.

A piece is one chunk of one of the state's vectors. A source first sends the hashes of all pieces (`StateIs`), and then
the pieces that it is asked for. Time is virtual unless a test uses files.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

from benchmarks.memory_network import Link, run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import Signal
from swarm.sync.download import Download
from swarm.sync.download_slots import BUSY, KEEP_ALIVE_EVERY_S
from swarm.sync.partial import DownloadStore
from swarm.sync.state_server import MAX_NEWCOMERS
from swarm.vector.digest import state_leaves
from tests.legacy_charters import legacy_charter
from tests.long import long_after
from tests.simulation import peer_identity
from tests.unit.chain.samples import make_chain
from tests.unit.sync.faulty_answers import only_for, reply_with, serve_changed_pieces
from tests.unit.sync.pieces import pieces_of, target_of, throttled_upload
from tests.unit.sync.source_peers import NEWCOMER, Answer, SourcePeers

CHUNK_ELEMENTS = 256
PIECE_BYTES = 4 * CHUNK_ELEMENTS
RUN = Run(legacy_charter(genesis=3, elements=64 * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS))
CHAIN = make_chain(RUN, rounds=1)
HEAD = CHAIN[0].after
PIECES = pieces_of(HEAD)
PIECE_COUNT = len(PIECES)
PIECE_HASHES = state_leaves(RUN.grid, HEAD.base_N, HEAD.outer_VN)

PIECES_PER_S = 10.0
"""The usual rate of an honest source."""
ONE_SOURCE_S = PIECE_COUNT / PIECES_PER_S

TINY_RUN = Run(legacy_charter(genesis=3, elements=2 * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS))
"""A run with four pieces, for sources that take a long time over each."""
TINY_CHAIN = make_chain(TINY_RUN, rounds=1)


async def add_honest(sources: SourcePeers, number: int, *, pieces_per_s: float = PIECES_PER_S) -> PeerId:
    return await sources.add(number, upload=throttled_upload(piece_bytes=PIECE_BYTES, pieces_per_s=pieces_per_s))


@dataclass
class Outcome:
    is_complete: bool
    seconds: float
    received_pieces: int
    """All bytes that arrived, including duplicates and wrong ones, in units of a piece."""
    banned: set[PeerId]


async def download_from(
    sources: SourcePeers, peers: Sequence[PeerId], *, folder: Path | None = None, newcomer: Identity = NEWCOMER
) -> Outcome:
    """Download the sources' newest state, and compare it bit by bit if it is complete.

    The download begins from nothing, or resumes from the pieces in `folder`.
    """
    head = sources.chain[-1].after
    banned: set[PeerId] = set()
    sources.downloads = DownloadStore(sources.run, folder, notify=print)
    download = Download(
        sources.run,
        sources.caller(newcomer),
        sources.downloads,
        target_of(head),
        banned,
        sources.newcomer_events.append,
    )
    began_s = monotonic_s()

    vectors = await download.run(peers)

    if vectors is not None:
        assert [vector[:].tobytes() for vector in vectors] == [vector[:].tobytes() for vector in head.vectors]
    return Outcome(vectors is not None, monotonic_s() - began_s, download.received_bytes // PIECE_BYTES, banned)


def progress_events(sources: SourcePeers) -> list[events.StateProgress]:
    return [event for event in sources.newcomer_events if isinstance(event, events.StateProgress)]


class PieceCounter:
    """Counts the pieces that each source sends to the newcomer from now on."""

    def __init__(self, sources: SourcePeers) -> None:
        self.sent_by = Counter[PeerId]()
        self._changed = Signal()
        sources.network.on_frame = self._on_frame

    def _on_frame(self, sender: PeerId, receiver: PeerId, frame: bytes) -> None:
        if receiver == NEWCOMER.peer_id and len(frame) > PIECE_BYTES:
            self.sent_by[sender] += 1
            self._changed.fire()

    async def wait_until_sent(self, source: PeerId, *, pieces: int) -> None:
        while self.sent_by[source] < pieces:
            await self._changed.wait()


# --- how faulty sources answer ----------------------------------------------------------------------------------------


def corrupt_pieces(*, every: int = 1) -> Answer:
    """Send the right hashes, but flip a bit in each piece whose index is a multiple of `every`."""

    def corrupt(piece: wire.StateChunk) -> wire.StateChunk:
        data = bytearray(piece.data)
        if piece.index % every == 0:
            data[17] ^= 4
        return wire.StateChunk(piece.index, bytes(data))

    return serve_changed_pieces(PIECE_HASHES, PIECES, corrupt)


async def send_hashes_and_await_request(stream: AuditedStream) -> int:
    """Send the right hashes, and return the first piece that the newcomer then asks for."""
    await stream.send(wire.StateIs(PIECE_HASHES))
    request = await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)
    return request.wanted[0]


def send_piece_of_size(size_bytes: int) -> Answer:
    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        index = await send_hashes_and_await_request(stream)
        await stream.send(wire.StateChunk(index, PIECES[index][:size_bytes].ljust(size_bytes, b"\0")))
        return True

    return answer


async def repeat_one_piece(stream: AuditedStream, request: wire.Request) -> bool:
    index = await send_hashes_and_await_request(stream)
    while True:
        await stream.send(wire.StateChunk(index, PIECES[index]))


async def fall_silent_after_hashes(stream: AuditedStream, request: wire.Request) -> bool:
    await stream.send(wire.StateIs(PIECE_HASHES))
    await asyncio.sleep(100_000)
    return True


async def send_keepalives(stream: AuditedStream, request: wire.Request) -> bool:
    await stream.send(wire.StateIs(PIECE_HASHES))
    while True:
        await stream.send(wire.Waiting(0, 0))
        await asyncio.sleep(KEEP_ALIVE_EVERY_S)


async def flood_with_keepalives(stream: AuditedStream, request: wire.Request) -> bool:
    await stream.send(wire.StateIs(PIECE_HASHES))
    while True:
        await stream.send(wire.Waiting(0, 0))


FOREIGN_VECTOR = np.full(RUN.grid.elements, 3.0, np.float32)
FOREIGN_HASHES = state_leaves(RUN.grid, FOREIGN_VECTOR, [FOREIGN_VECTOR])


# --- the tests --------------------------------------------------------------------------------------------------------


def test_rates_of_all_sources_add_up() -> None:
    async def measure_download_s(source_count: int) -> float:
        sources = SourcePeers(RUN, CHAIN)
        peers = [await add_honest(sources, 50 + index) for index in range(source_count)]

        outcome = await download_from(sources, peers)

        assert outcome.is_complete
        assert outcome.received_pieces <= PIECE_COUNT + 2 * source_count  # the last pieces are requested twice
        return outcome.seconds

    alone_s = run_virtual(measure_download_s(source_count=1))
    assert alone_s == pytest.approx(ONE_SOURCE_S, rel=0.05)
    assert run_virtual(measure_download_s(source_count=4)) == pytest.approx(alone_s / 4, rel=0.15)


def test_work_shifts_from_slow_sources_to_fast_ones() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        slow = await add_honest(sources, 50, pieces_per_s=0.5)
        fast = await add_honest(sources, 51)
        counter = PieceCounter(sources)

        outcome = await download_from(sources, [slow, fast])

        assert outcome.is_complete
        assert outcome.seconds < 1.1 * ONE_SOURCE_S
        assert counter.sent_by[fast] > 0.9 * PIECE_COUNT
        assert counter.sent_by[slow] > 0

    run_virtual(main())


@pytest.mark.parametrize("bad_count", [1, 2])
def test_source_that_corrupts_every_piece_costs_one_piece_and_no_wrong_byte(bad_count: int) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        bad_peers = [await sources.add(50 + index, corrupt_pieces()) for index in range(bad_count)]
        honest_peers = [await add_honest(sources, number) for number in (60, 61)]

        outcome = await download_from(sources, bad_peers + honest_peers)

        assert outcome.is_complete
        assert outcome.banned == set(bad_peers)
        assert outcome.received_pieces <= PIECE_COUNT + bad_count + 2 * len(honest_peers)
        assert outcome.seconds < 1.15 * ONE_SOURCE_S / len(honest_peers)
        for peer in bad_peers:
            assert "not what its digest says" in sources.dropped()[peer]
            assert sources.asked.count(peer) == 1

    run_virtual(main())


def test_source_that_sometimes_corrupts_pieces_does_not_spoil_the_download() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        bad = await sources.add(50, corrupt_pieces(every=40))
        honest = await add_honest(sources, 51)

        outcome = await download_from(sources, [bad, honest])

        assert outcome.is_complete
        assert outcome.banned <= {bad}

    run_virtual(main())


def test_silent_source_does_not_delay_the_others() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        silent = await sources.add(50, fall_silent_after_hashes)
        honest = await add_honest(sources, 51)

        outcome = await download_from(sources, [silent, honest])

        assert outcome.is_complete
        assert outcome.seconds < 1.1 * ONE_SOURCE_S
        assert not outcome.banned

    run_virtual(main())


def test_silent_source_is_dropped_in_time() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)

        outcome = await download_from(sources, [await sources.add(50, fall_silent_after_hashes)])

        assert not outcome.is_complete
        assert outcome.seconds < 35

    run_virtual(main())


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        pytest.param(send_piece_of_size(PIECE_BYTES - 4), "not what its digest says", id="short piece"),
        pytest.param(send_piece_of_size(PIECE_BYTES + 4), "not what its digest says", id="long piece"),
        pytest.param(send_piece_of_size(0), "not what its digest says", id="empty piece"),
        pytest.param(corrupt_pieces(), "not what its digest says", id="corrupt piece"),
        pytest.param(repeat_one_piece, "which it was not asked for", id="endless pieces"),
        pytest.param(send_piece_of_size(100 * PIECE_BYTES), "bytes where at most", id="huge piece"),
        pytest.param(reply_with(wire.StateIs(PIECE_HASHES * 50)), "bytes where at most", id="too many hashes"),
        pytest.param(reply_with(wire.StateIs(FOREIGN_HASHES)), "not the one that its quorum signed", id="other state"),
    ],
)
def test_source_that_violates_the_protocol_is_dropped_and_others_supply_the_state(answer: Answer, reason: str) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        bad = await sources.add(50, only_for(wire.GetState, answer))
        honest = await add_honest(sources, 51)

        outcome = await download_from(sources, [bad, honest])
        assert outcome.is_complete
        assert outcome.banned == {bad}
        assert reason in sources.dropped()[bad]
        assert outcome.received_pieces < PIECE_COUNT + 110

        without_honest_source = await download_from(sources, [bad])
        assert not without_honest_source.is_complete

    run_virtual(main())


@pytest.mark.parametrize("answer", long_after(1, [send_keepalives, flood_with_keepalives]))
def test_source_that_only_sends_keepalives_is_dropped_and_delays_nobody(answer: Answer) -> None:
    async def main() -> None:
        # A flood fills the whole window at once. This one still holds many times the keep-alives that are allowed.
        sources = SourcePeers(RUN, CHAIN, link=Link(bytes_per_s=20e6, window_bytes=64 * PIECE_BYTES))
        bad = await sources.add(50, answer)
        honest = await add_honest(sources, 51)

        outcome = await download_from(sources, [bad, honest])
        assert outcome.is_complete
        assert outcome.seconds < 1.1 * ONE_SOURCE_S

        without_honest_source = await download_from(sources, [bad])
        assert not without_honest_source.is_complete
        assert without_honest_source.seconds < 700
        assert "gave no piece" in sources.dropped()[bad]

    run_virtual(main())


def test_busy_source_is_asked_again() -> None:
    busy_until_s = 60.0

    async def refuse_while_busy(stream: AuditedStream, request: wire.Request) -> bool:
        if monotonic_s() >= busy_until_s:
            return False
        await stream.send(wire.Refusal(BUSY, "later"))
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)

        outcome = await download_from(sources, [await sources.add(50, refuse_while_busy)])

        assert outcome.is_complete
        assert busy_until_s < outcome.seconds < busy_until_s + 2 * ONE_SOURCE_S

    run_virtual(main())


def test_briefly_unreachable_source_is_used_again() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        counter = PieceCounter(sources)
        source = await add_honest(sources, 50)
        downloading = asyncio.create_task(download_from(sources, [source]))
        await counter.wait_until_sent(source, pieces=30)

        sources.network.partition([NEWCOMER.peer_id], [source])
        await asyncio.sleep(1.0)
        sources.network.heal()

        outcome = await downloading
        assert outcome.is_complete
        assert outcome.received_pieces < PIECE_COUNT + 5  # the pieces from before the outage are not fetched again

    run_virtual(main())


async def interrupt_download(folder: Path) -> int:
    """Cancel a download into `folder` about halfway, and return how many pieces it has kept."""
    sources = SourcePeers(RUN, CHAIN)
    counter = PieceCounter(sources)
    source = await sources.add(50)
    downloading = asyncio.create_task(download_from(sources, [source], folder=folder))
    await counter.wait_until_sent(source, pieces=70)
    downloading.cancel()
    await asyncio.gather(downloading, return_exceptions=True)
    return len((await sources.downloads.open(target_of(HEAD))).verified)


def test_interrupted_download_resumes_and_fetches_a_damaged_piece_again(tmp_path: Path) -> None:
    kept_pieces = asyncio.run(interrupt_download(tmp_path))
    assert 20 < kept_pieces < PIECE_COUNT

    # Damage the file's header, which costs no piece, and its first piece.
    (path,) = tmp_path.iterdir()
    data = bytearray(path.read_bytes())
    header_bytes = len(data) - PIECE_COUNT * PIECE_BYTES
    data[5] ^= 1
    data[header_bytes + 5] ^= 1
    path.write_bytes(data)
    assert DownloadStore(RUN, tmp_path, notify=print).target() == target_of(HEAD)

    async def resume() -> None:
        sources = SourcePeers(RUN, CHAIN)
        peers = [await sources.add(51, corrupt_pieces()), await sources.add(50)]

        outcome = await download_from(sources, peers, folder=tmp_path)

        assert outcome.is_complete
        progress = progress_events(sources)
        assert progress[-1].pieces == progress[-1].pieces_total == PIECE_COUNT
        # One piece is damaged, and another may have been on its way to the disk.
        resumed_pieces = progress[0].pieces
        assert kept_pieces - 2 <= resumed_pieces <= kept_pieces - 1
        assert outcome.received_pieces <= PIECE_COUNT - resumed_pieces + 4

    asyncio.run(resume())


def test_progress_is_reported_periodically() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)

        outcome = await download_from(sources, [await add_honest(sources, 50), await add_honest(sources, 51)])

        assert outcome.is_complete
        progress = progress_events(sources)
        assert 8 <= len(progress) <= 20  # twice a second, for about six seconds
        assert progress[-1].pieces == PIECE_COUNT
        assert progress[-1].bytes_total == PIECE_COUNT * PIECE_BYTES
        midway = progress[len(progress) // 2]
        assert midway.donors == 2  # the event's name for sources
        assert midway.bytes_per_s == pytest.approx(2 * PIECES_PER_S * PIECE_BYTES, rel=0.3)

    run_virtual(main())


def test_download_fails_if_no_source_has_the_state() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        empty_handed = await sources.add(50, reply_with(wire.Missing()))

        assert not (await download_from(sources, [])).is_complete
        assert not (await download_from(sources, [empty_handed])).is_complete

    run_virtual(main())


def test_rate_limited_source_is_not_mistaken_for_a_stalled_one() -> None:
    """The only source delays each of the four pieces by 40 s, which is longer than a source may stay silent."""

    async def main() -> None:
        sources = SourcePeers(TINY_RUN, TINY_CHAIN)

        outcome = await download_from(sources, [await add_honest(sources, 50, pieces_per_s=1 / 40)])

        assert outcome.is_complete
        assert outcome.seconds == pytest.approx(4 * 40, rel=0.05)
        assert sources.dropped() == {}

    run_virtual(main())


def test_four_newcomers_all_finish_downloading_from_a_slow_source() -> None:
    """As on links that no round has measured, each of the four newcomers waits for 33.6 s for a piece."""

    async def main() -> None:
        sources = SourcePeers(TINY_RUN, TINY_CHAIN)
        source = await add_honest(sources, 50, pieces_per_s=4 / 33.6)
        newcomers = [peer_identity(60 + index) for index in range(MAX_NEWCOMERS)]

        outcomes = await asyncio.gather(*(download_from(sources, [source], newcomer=peer) for peer in newcomers))

        assert all(outcome.is_complete for outcome in outcomes)
        assert sources.dropped() == {}

    run_virtual(main())
