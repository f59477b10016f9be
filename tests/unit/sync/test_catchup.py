"""Tests of catching up from source peers that lie, stall or vanish, which may cost time but never correctness.

A peer first fetches the records that it lacks. If it has missed only a few rounds, it replays their results (the
averaged chunks) on its head. Otherwise it downloads the newest state in pieces, each of which is one chunk of one
vector. A source first sends the hashes of all pieces, which must add up to the digest in the record.
"""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import KEPT_ROUNDS, Run
from swarm.clock import monotonic_s
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.storage import write_budget
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from swarm.sync.catchup import CaughtUp
from swarm.sync.client import ChainClient
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore
from swarm.sync.records import SOURCE_LIMIT_S
from swarm.vector.digest import state_leaves
from tests.simulation import peer_identity
from tests.unit.chain.samples import initial_head, make_chain, small_charter
from tests.unit.sync.faulty_answers import (
    hang_up,
    only_for,
    reply_with,
    result_of,
    send_result,
    serve_changed_pieces,
    stall,
)
from tests.unit.sync.pieces import keep_pieces, pieces_of, target_of
from tests.unit.sync.source_peers import NEWCOMER, Answer, SourcePeers, assert_same_head

RUN = Run(small_charter())
CHAIN = make_chain(RUN, rounds=3)
ROUND_1, ROUND_2, ROUND_3 = CHAIN
NEWEST_HEAD = ROUND_3.after
PIECE_HASHES = state_leaves(RUN.grid, NEWEST_HEAD.base_N, NEWEST_HEAD.outer_VN)
PIECE_COUNT = len(PIECE_HASHES)
RECORD_OF_OTHER_CHAIN = make_chain(RUN, rounds=1, fleet=2)[0].record
HAVE_NOTHING = reply_with(wire.Missing())


async def stop_after_one_record(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetRecords):
        return False
    if request.first == 1:
        await stream.send(wire.RecordIs(ROUND_1.record))
    return True


def change_third_piece(change: Callable[[bytes], wire.StateChunk]) -> Answer:
    """Serve the newest state, but send `change(data)` in place of piece 2. Older states are served honestly."""
    faulty = serve_changed_pieces(
        PIECE_HASHES, pieces_of(NEWEST_HEAD), lambda piece: change(piece.data) if piece.index == 2 else piece
    )

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        wants_newest_state = isinstance(request, wire.GetState) and request.round == NEWEST_HEAD.round
        return wants_newest_state and await faulty(stream, request)

    return answer


def flip_first_bit(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:]


def fill_with_nans(data: bytes) -> bytes:
    return np.full(len(data) // 4, np.nan, "<f4").tobytes()


SWAPPED_HASHES = (PIECE_HASHES[1], PIECE_HASHES[0], *PIECE_HASHES[2:])
FAULTS: dict[str, Answer] = {
    "stalls": stall,
    "hangs up": hang_up,
    "has nothing": HAVE_NOTHING,
    "talks nonsense": reply_with(wire.Status(head=2**63, head_digest=b"", attempt=-1, phase="")),
    "refuses": reply_with(wire.Refusal("joining", "no")),
    "forges records": only_for(wire.GetRecords, reply_with(wire.RecordIs(RECORD_OF_OTHER_CHAIN[:-1]))),
    "stops after one record": stop_after_one_record,
    "repeats a record": only_for(wire.GetRecords, reply_with(*[wire.RecordIs(ROUND_1.record)] * 3)),
    "swaps hashes": only_for(wire.GetState, reply_with(wire.StateIs(SWAPPED_HASHES))),
    "gives too few hashes": only_for(wire.GetState, reply_with(wire.StateIs(PIECE_HASHES[:-1]))),
    "corrupts a piece": change_third_piece(lambda data: wire.StateChunk(2, flip_first_bit(data))),
    "shortens a piece": change_third_piece(lambda data: wire.StateChunk(2, data[:-4])),
    "misnumbers a piece": change_third_piece(lambda data: wire.StateChunk(3, data)),
    "gives a piece a huge number": change_third_piece(lambda data: wire.StateChunk(2**63, data)),
    "sends NaNs": change_third_piece(lambda data: wire.StateChunk(2, fill_with_nans(data))),
}


def progress_events(sources: SourcePeers) -> list[events.StateProgress]:
    return [event for event in sources.newcomer_events if isinstance(event, events.StateProgress)]


async def begin_download_of_zeros(sources: SourcePeers, target: Target) -> None:
    """Leave the newcomer with an unfinished download whose only piece is wrong."""
    partial = await sources.downloads.open(target)
    await sources.downloads.keep(partial, index=0, data=bytes(4 * RUN.grid.length(0)))


# --- faulty sources ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", FAULTS)
def test_state_comes_from_the_honest_source_when_a_bad_one_is_asked_first(fault: str) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        bad = await sources.add(50, FAULTS[fault])
        honest = await sources.add(51)

        caught_up = await sources.catch_up([bad, honest])

        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert {bad, honest} <= set(sources.asked)
        assert sources.newcomer_store.load_record(1) is not None
        assert sources.newcomer_store.load_record(3) is not None

    run_virtual(main())


@pytest.mark.parametrize("fault", FAULTS)
def test_no_wrong_state_is_accepted_when_all_sources_are_bad(fault: str) -> None:
    """The newcomer either fails without saving anything, or reaches a true state, which may be an older one."""

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        bad_peers = [await sources.add(number, FAULTS[fault]) for number in (50, 51)]

        try:
            caught_up = await sources.catch_up(bad_peers)
        except NetworkError:
            assert list(sources.newcomer_store.snapshots()) == []
            return

        true_heads = [ROUND_1.before, ROUND_1.after, ROUND_2.after, ROUND_3.after]
        assert_same_head(caught_up.head, true_heads[caught_up.head.round])

    run_virtual(main())


def test_source_that_dies_midway_is_replaced_by_the_next() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        dying = await sources.add(50)
        surviving = await sources.add(51)
        senders: list[PeerId] = []

        def kill_at_sixth_message(sender: PeerId, receiver: PeerId) -> None:
            senders.append(sender)
            if senders.count(dying) == 6 and sources.network.is_alive(dying):
                sources.network.kill(dying)

        sources.network.on_send = kill_at_sixth_message

        caught_up = await sources.catch_up([dying, surviving])

        assert_same_head(caught_up.head, NEWEST_HEAD)

    run_virtual(main())


@pytest.mark.parametrize(
    "peers", [[], [peer_identity(60).peer_id, NEWCOMER.peer_id]], ids=["no peers", "an absent peer and itself"]
)
def test_having_no_reachable_source_is_a_network_error(peers: list[PeerId]) -> None:
    async def main() -> None:
        with pytest.raises(NetworkError):
            await SourcePeers(RUN, CHAIN).catch_up(peers)

    run_virtual(main())


@pytest.mark.parametrize(
    ("fault", "is_asked_again"),
    [
        ("corrupts a piece", False),
        ("gives a piece a huge number", False),
        ("swaps hashes", True),
        ("gives too few hashes", True),
    ],
)
def test_source_of_a_wrong_piece_is_banned_but_one_on_another_chain_is_retried(
    fault: str, is_asked_again: bool
) -> None:
    """Wrong hashes prove no fault, because they may be those of another chain."""
    state_requests: list[wire.Request] = []

    async def record_and_lie(stream: AuditedStream, request: wire.Request) -> bool:
        state_requests.append(request)
        return await FAULTS[fault](stream, request)

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        bad = await sources.add(50, only_for(wire.GetState, record_and_lie))
        honest = await sources.add(51)
        with pytest.raises(NetworkError):
            await sources.catch_up([bad])
        state_requests.clear()

        caught_up = await sources.catch_up([bad, honest])

        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert bool(state_requests) == is_asked_again

    run_virtual(main())


def test_trickling_source_causes_only_a_bounded_delay() -> None:
    """The source claims to be furthest ahead, and sends one valid record every nine seconds."""
    chain = make_chain(RUN, rounds=20)

    async def trickle(stream: AuditedStream, request: wire.Request) -> bool:
        match request:
            case wire.GetStatus():
                await stream.send(wire.Status(head=10**6, head_digest=bytes(32), attempt=0, phase=""))
            case wire.GetRecords(first_round):
                for sample in chain[first_round - 1 :]:
                    await asyncio.sleep(9)
                    await stream.send(wire.RecordIs(sample.record))
                await stream.send(wire.Missing())
            case _:
                return False
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, chain)
        peers = [await sources.add(50, trickle), await sources.add(51)]
        began_s = monotonic_s()

        caught_up = await sources.catch_up(peers)

        assert_same_head(caught_up.head, chain[-1].after)
        # The newcomer waits once for the records, and once to see that nothing newer has come.
        assert monotonic_s() - began_s < 2 * SOURCE_LIMIT_S

    run_virtual(main())


def test_only_source_that_keeps_sending_records_does_not_time_out() -> None:
    chain = make_chain(RUN, rounds=16)
    total_s = 1.25 * SOURCE_LIMIT_S

    async def send_slowly(stream: AuditedStream, request: wire.Request) -> bool:
        for sample in chain:
            await asyncio.sleep(total_s / len(chain))
            await stream.send(wire.RecordIs(sample.record))
        await stream.send(wire.Missing())
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, chain)
        source = await sources.add(50, send_slowly)
        stored = StoredChain(RUN, MemoryStore())
        warnings = list[str]()

        await ChainClient(stored, notify=warnings.append).fetch(sources.caller(), source)

        assert stored.position.round == len(chain)
        assert warnings == []

    run_virtual(main())


def test_newcomer_downloads_the_initial_state_if_it_gets_no_records() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, [ROUND_1])
        source = await sources.add(50, only_for(wire.GetRecords, HAVE_NOTHING))

        caught_up = await sources.catch_up([source])

        assert_same_head(caught_up.head, initial_head(RUN))

    run_virtual(main())


@pytest.mark.parametrize("record", [RECORD_OF_OTHER_CHAIN, ROUND_1.record[:-9]], ids=["abandoned chain", "damaged"])
def test_damaged_or_abandoned_saved_records_are_replaced(record: bytes) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        await sources.newcomer_store.save_record(1, record)

        caught_up = await sources.catch_up([await sources.add(50)])

        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert sources.newcomer_store.load_record(1) == ROUND_1.record

    run_virtual(main())


# --- replaying missed rounds ------------------------------------------------------------------------------------------


def test_a_few_missed_rounds_are_replayed() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)

        caught_up = await sources.catch_up([await sources.add(50)], head=ROUND_1.after)

        assert caught_up.replayed
        assert_same_head(caught_up.head, NEWEST_HEAD)

    run_virtual(main())


def test_up_to_date_head_is_kept() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)

        caught_up = await sources.catch_up([await sources.add(50)], head=NEWEST_HEAD)

        assert caught_up.head.position == NEWEST_HEAD.position
        assert caught_up.head.base_N.version.table == NEWEST_HEAD.base_N.version.table  # the very same memory
        assert caught_up.bytes_received == 0

    run_virtual(main())


@pytest.mark.parametrize(
    "falsify",
    [
        pytest.param(lambda result: replace(result, data=flip_first_bit(result.data)), id="data"),
        pytest.param(lambda result: replace(result, contributors=b"\x01"), id="contributors"),
        pytest.param(lambda result: replace(result, data=result.data[:-1]), id="length"),
    ],
)
def test_results_that_nobody_signed_are_not_replayed(falsify: Callable[[wire.ChunkResult], wire.ChunkResult]) -> None:
    async def send_false_results(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults):
            return False
        for chunk in request.chunks:
            await send_result(stream, falsify(result_of(CHAIN[request.round - 1], chunk)))
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        liar = await sources.add(50, send_false_results)
        honest = await sources.add(51)

        with_both = await sources.catch_up([liar, honest], head=ROUND_1.after)
        assert with_both.replayed
        assert_same_head(with_both.head, NEWEST_HEAD)

        # With only the liar, the peer downloads and verifies the whole state instead.
        sources.newcomer_store = MemoryStore()
        with_liar = await sources.catch_up([liar], head=ROUND_1.after)
        assert not with_liar.replayed
        assert_same_head(with_liar.head, NEWEST_HEAD)

    run_virtual(main())


def test_results_from_one_source_are_kept_when_another_takes_over() -> None:
    async def send_one_result(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults):
            return False
        await send_result(stream, result_of(CHAIN[request.round - 1], request.chunks[0]))
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        peers = [await sources.add(50, send_one_result), await sources.add(51, send_one_result), await sources.add(52)]

        caught_up = await sources.catch_up(peers, head=ROUND_1.after)

        assert caught_up.replayed
        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert caught_up.bytes_received == len(ROUND_2.record) + len(ROUND_3.record) + 2 * RUN.encoded_bytes_total

    run_virtual(main())


@pytest.mark.parametrize("missed", [1, KEPT_ROUNDS, KEPT_ROUNDS + 1])
def test_missed_rounds_are_replayed_up_to_a_limit_and_then_the_state_is_downloaded(missed: int) -> None:
    chain = make_chain(RUN, rounds=missed + 1)
    record_bytes = sum(len(sample.record) for sample in chain[1:])
    state_bytes = 4 * RUN.grid.elements * (1 + RUN.outer_optimizer.vectors)

    async def main() -> None:
        sources = SourcePeers(RUN, chain)

        caught_up = await sources.catch_up([await sources.add(50)], head=chain[0].after)

        assert_same_head(caught_up.head, chain[-1].after)
        if missed <= KEPT_ROUNDS:
            assert caught_up.replayed
            assert caught_up.bytes_received == record_bytes + missed * RUN.encoded_bytes_total
        else:
            assert not caught_up.replayed
            assert caught_up.bytes_received == record_bytes + state_bytes

    run_virtual(main())


def test_any_number_of_rounds_is_replayed_without_a_checkpoint_if_no_state_is_served() -> None:
    chain = make_chain(RUN, rounds=KEPT_ROUNDS + 4)

    async def serve_all_results_but_no_state(stream: AuditedStream, request: wire.Request) -> bool:
        if isinstance(request, wire.GetResults):
            for chunk in request.chunks:
                await send_result(stream, result_of(chain[request.round - 1], chunk))
            return True
        return isinstance(request, wire.GetState)

    async def main() -> None:
        sources = SourcePeers(RUN, chain)
        archive = await sources.add(50, serve_all_results_but_no_state)

        caught_up = await sources.catch_up([archive], head=chain[0].after)

        assert_same_head(caught_up.head, chain[-1].after)
        assert caught_up.replayed
        assert not sources.newcomer_store.snapshots()

    run_virtual(main())


# --- unfinished downloads ---------------------------------------------------------------------------------------------


def test_partial_download_resumes_after_the_swarm_has_advanced() -> None:
    chain = make_chain(RUN, rounds=4)

    async def main() -> None:
        sources = SourcePeers(RUN, chain)
        await keep_pieces(sources.downloads, chain[2].after, range(PIECE_COUNT - 1))

        caught_up = await sources.catch_up([await sources.add(50), await sources.add(51)])

        assert_same_head(caught_up.head, chain[3].after)
        assert {event.round for event in progress_events(sources)} == {4}
        # The last chunk of the base could take no outer step without its momentum, so it is fetched again too.
        assert progress_events(sources)[0].pieces == PIECE_COUNT - 2
        assert sources.downloads.target() is None
        assert all(sources.newcomer_store.load_record(round_number) for round_number in range(1, 5))

    run_virtual(main())


@pytest.mark.parametrize(
    "target",
    [target_of(ROUND_1.after), Target(round=2, state_digest=bytes(32)), Target(round=9, state_digest=bytes(32))],
    ids=["state is no longer served", "digest is in no record", "round is in the future"],
)
def test_unavailable_or_unrecorded_partial_download_is_replaced(target: Target) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        await begin_download_of_zeros(sources, target)

        caught_up = await sources.catch_up([await sources.add(50)])

        assert_same_head(caught_up.head, NEWEST_HEAD)

    run_virtual(main())


@pytest.mark.parametrize("outage_s", [1.0, 6.0, 12.0, 20.0])
def test_outage_loses_no_downloaded_pieces(outage_s: float) -> None:
    sources = SourcePeers(RUN, CHAIN)
    peers = [peer_identity(number).peer_id for number in (50, 51)]
    outage_has_begun = False

    async def begin_outage_once(stream: AuditedStream, request: wire.Request) -> bool:
        nonlocal outage_has_begun
        if outage_has_begun:
            return False
        outage_has_begun = True
        sources.network.partition([NEWCOMER.peer_id], peers)
        asyncio.get_running_loop().call_later(outage_s, sources.network.heal)
        return True

    async def catch_up_with_retries() -> CaughtUp:
        for _ in range(10):
            try:
                return await sources.catch_up(peers)
            except NetworkError:
                assert sources.downloads.target() == target_of(NEWEST_HEAD)
                await asyncio.sleep(1.0)
        pytest.fail("the newcomer never caught up")

    async def main() -> None:
        for number in (50, 51):
            await sources.add(number, only_for(wire.GetState, begin_outage_once))
        await keep_pieces(sources.downloads, NEWEST_HEAD, range(PIECE_COUNT - 1))

        caught_up = await catch_up_with_retries()

        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert {event.round for event in progress_events(sources)} == {3}
        assert progress_events(sources)[0].pieces == PIECE_COUNT - 1

    run_virtual(main())


def test_partial_download_is_replaced_when_only_an_older_state_is_available() -> None:
    """The newcomer downloads round 2 instead, and replays round 3."""

    async def lack_newest_state(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetState) or request.round != 3:
            return False
        await stream.send(wire.Missing())
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        await begin_download_of_zeros(sources, target_of(NEWEST_HEAD))
        peers = [await sources.add(50, only_for(wire.GetState, hang_up)), await sources.add(51, lack_newest_state)]

        caught_up = await sources.catch_up(peers)

        assert_same_head(caught_up.head, NEWEST_HEAD)

    run_virtual(main())


def test_restarted_process_refetches_no_record_or_piece_after_further_rounds(tmp_path: Path) -> None:
    async def main() -> None:
        # The first process gets all records, and two of the three chunks of both vectors of round 1.
        sources = SourcePeers(RUN, CHAIN)
        with pytest.raises(NetworkError):
            await sources.catch_up([await sources.add(50, only_for(wire.GetState, HAVE_NOTHING))])
        await keep_pieces(DownloadStore(RUN, tmp_path, notify=print), ROUND_1.after, [0, 1, 3, 4])

        sources.downloads = DownloadStore(RUN, tmp_path, notify=print)
        caught_up = await sources.catch_up([await sources.add(51)])

        assert_same_head(caught_up.head, NEWEST_HEAD)
        two_rounds_of_two_results = 2 * 2 * RUN.encoded_bytes(0)
        last_chunk_of_both_vectors = 2 * 4 * RUN.grid.length(2)
        assert caught_up.bytes_received == two_rounds_of_two_results + last_chunk_of_both_vectors
        assert not os.listdir(tmp_path)

    asyncio.run(main())  # in real time, because files are written in threads


def test_source_with_only_later_records_does_not_cost_downloaded_pieces() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        first_chunk_of_both_vectors = [0, RUN.grid.chunks]
        await keep_pieces(sources.downloads, ROUND_1.after, first_chunk_of_both_vectors)
        records_only = await sources.add(50, only_for((wire.GetState, wire.GetResults), HAVE_NOTHING))
        with pytest.raises(NetworkError):
            await sources.catch_up([records_only])

        caught_up = await sources.catch_up([await sources.add(51)])

        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert progress_events(sources)[0].pieces == len(first_chunk_of_both_vectors)

    run_virtual(main())


def test_a_stop_just_after_a_deferred_download_does_not_lose_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", 1)

    async def main() -> None:
        peers = SourcePeers(RUN, CHAIN)
        deferred = peers.newcomer_store.deferred
        deferred.is_active = True
        peers.downloads = DownloadStore(RUN, tmp_path, notify=pytest.fail, deferred=deferred)

        async def stop_newcomer_after_its_download(stream: AuditedStream, request: wire.Request) -> bool:
            if deferred.unsaved_round is None:
                return False
            catching_up.cancel()
            return await hang_up(stream, request)

        source = await peers.add(0, stop_newcomer_after_its_download)
        catching_up = asyncio.create_task(peers.catch_up([source]))
        with pytest.raises(asyncio.CancelledError):
            await catching_up
        await peers.downloads.save_unfinished()

        restarted = SourcePeers(RUN, CHAIN)
        restarted.downloads = DownloadStore(RUN, tmp_path, notify=pytest.fail)
        caught_up = await restarted.catch_up([await restarted.add(0)])
        assert_same_head(caught_up.head, NEWEST_HEAD)
        assert caught_up.bytes_received == sum(len(sample.record) for sample in CHAIN)

    asyncio.run(main())  # Virtual time cannot wait for the threads that write the file.
