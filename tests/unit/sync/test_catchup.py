"""Tests of catching up from source peers that lie, stall or vanish, which may cost time but never correctness."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import KEPT_ROUNDS, Run
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from swarm.sync.client import ChainClient
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore
from swarm.sync.records import SOURCE_LIMIT_S
from swarm.vector.digest import chunk_bytes, state_leaves
from tests.simulation import peer_identity
from tests.unit.chain.samples import initial_head, make_chain, small_charter
from tests.unit.sync.source_peers import NEWCOMER, Answer, SourcePeers, assert_same_head

RUN = Run(small_charter())
CHAIN = make_chain(RUN, 3)
OTHER_CHAIN = make_chain(RUN, 1, fleet=2)


async def stall(stream: AuditedStream, request: wire.Request) -> bool:
    await asyncio.sleep(10_000)
    return True


async def vanish(stream: AuditedStream, request: wire.Request) -> bool:
    return True


async def have_nothing(stream: AuditedStream, request: wire.Request) -> bool:
    await stream.send(wire.Missing())
    return True


async def talk_nonsense(stream: AuditedStream, request: wire.Request) -> bool:
    await stream.send(wire.Status(2**63, b"", -1, ""))
    return True


async def refuse(stream: AuditedStream, request: wire.Request) -> bool:
    await stream.send(wire.Refusal("joining", "no"))
    return True


async def forge_records(stream: AuditedStream, request: wire.Request) -> bool:
    """Answer a request for records with a truncated record of another chain."""
    if not isinstance(request, wire.GetRecords):
        return False
    await stream.send(wire.RecordIs(OTHER_CHAIN[0].record[:-1]))
    return True


async def stop_after_one_record(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetRecords):
        return False
    if request.first == 1:
        await stream.send(wire.RecordIs(CHAIN[0].record))
    return True


async def repeat_records(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetRecords):
        return False
    for _ in range(3):
        await stream.send(wire.RecordIs(CHAIN[0].record))
    return True


def _leaves() -> tuple[bytes, ...]:
    return state_leaves(RUN.grid, CHAIN[2].after.base_N, CHAIN[2].after.outer_VN)


async def lie_about_leaves(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetState):
        return False
    leaves = _leaves()
    await stream.send(wire.StateIs((leaves[1], leaves[0], *leaves[2:])))
    return True


async def give_too_few_leaves(stream: AuditedStream, request: wire.Request) -> bool:
    if not isinstance(request, wire.GetState):
        return False
    await stream.send(wire.StateIs(_leaves()[:-1]))
    return True


def wrong_piece(change: Callable[[wire.StateChunk], wire.StateChunk]) -> Answer:
    """The right leaves, with a wrong third piece."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetState) or request.round != 3:
            return False
        head = CHAIN[2].after
        vectors = (head.base_N, *head.outer_VN)
        await stream.send(wire.StateIs(_leaves()))
        while True:
            for index in request.wanted:
                vector, chunk = divmod(index, RUN.grid.chunks)
                piece = wire.StateChunk(index, vectors[vector][RUN.grid.bounds(chunk)].tobytes())
                await stream.send(change(piece) if index == 2 else piece)
            request = await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)

    return answer


def replaced(field: str, value: Callable[[wire.StateChunk], object]) -> Answer:
    return wrong_piece(lambda piece: msgspec.structs.replace(piece, **{field: value(piece)}))


LIARS: dict[str, Answer] = {
    "stalls": stall,
    "vanishes": vanish,
    "has nothing": have_nothing,
    "talks nonsense": talk_nonsense,
    "refuses": refuse,
    "forges records": forge_records,
    "stops after one record": stop_after_one_record,
    "repeats a record": repeat_records,
    "swaps leaves": lie_about_leaves,
    "gives too few leaves": give_too_few_leaves,
    "bends a piece": replaced("data", lambda piece: bytes([piece.data[0] ^ 1]) + piece.data[1:]),
    "shortens a piece": replaced("data", lambda piece: piece.data[:-4]),
    "sends another piece": replaced("index", lambda piece: piece.index + 1),
    "sends a piece far away": replaced("index", lambda piece: 2**63),
    "sends a NaN": replaced("data", lambda piece: np.full(len(piece.data) // 4, np.nan, "<f4").tobytes()),
}


@pytest.mark.parametrize("liar", LIARS.values(), ids=LIARS)
def test_state_comes_from_the_honest_source_when_a_bad_one_is_asked_first(liar: Answer) -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        bad = await crowd.add(50, liar)
        good = await crowd.add(51)
        caught = await crowd.catch_up([bad, good])
        assert_same_head(caught.head, CHAIN[2].after)
        assert {bad, good} <= set(crowd.asked)
        assert crowd.store.load_record(3) is not None
        assert crowd.store.load_record(1) is not None

    run_virtual(main())


@pytest.mark.parametrize("liar", LIARS.values(), ids=LIARS)
def test_no_wrong_state_is_accepted_when_all_sources_are_bad(liar: Answer) -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        sources = [await crowd.add(50 + number, liar) for number in range(2)]
        try:
            caught = await crowd.catch_up(sources)
        except NetworkError:
            assert list(crowd.store.snapshots()) == []
            return
        right = {made.after.round: made.after for made in CHAIN} | {0: CHAIN[0].before}
        assert_same_head(caught.head, right[caught.head.round])

    run_virtual(main())


def test_source_that_dies_midway_is_replaced_by_the_next() -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        first = await crowd.add(50)
        second = await crowd.add(51)
        sent = 0

        def die_at_the_sixth_frame(source: PeerId, target: PeerId) -> None:
            nonlocal sent
            sent += source == first
            if sent == 6 and crowd.network.is_alive(first):
                crowd.network.kill(first)

        crowd.network.on_send = die_at_the_sixth_frame
        caught = await crowd.catch_up([first, second])
        assert_same_head(caught.head, CHAIN[2].after)

    run_virtual(main())


def test_having_no_reachable_source_is_a_network_error() -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        with pytest.raises(NetworkError):
            await crowd.catch_up([])
        with pytest.raises(NetworkError):
            await crowd.catch_up([peer_identity(60).peer_id, NEWCOMER.peer_id])

    run_virtual(main())


def test_a_few_missed_rounds_are_replayed() -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        caught = await crowd.catch_up([await crowd.add(50)], CHAIN[0].after)
        assert caught.replayed
        assert_same_head(caught.head, CHAIN[2].after)

    run_virtual(main())


def test_up_to_date_head_is_kept() -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        caught = await crowd.catch_up([await crowd.add(50)], CHAIN[2].after)
        assert (caught.head.position, caught.head.base_N.version.table) == (
            CHAIN[2].after.position,
            CHAIN[2].after.base_N.version.table,
        )
        assert caught.bytes_received == 0

    run_virtual(main())


@pytest.mark.parametrize("change", ["data", "contributors", "length"])
def test_results_that_nobody_signed_are_not_replayed(change: str) -> None:
    async def lie(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults):
            return False
        made = CHAIN[request.round - 1]
        for chunk in request.chunks:
            data = made.results[chunk]
            who = made.value.contributors[chunk]
            if change == "data":
                data = bytes([data[0] ^ 1]) + data[1:]
            elif change == "contributors":
                who = b"\x01"
            else:
                data = data[:-1]
            await stream.send(wire.ChunkResult(chunk, who, data), crowd.permit(stream.remote))
        return True

    crowd = SourcePeers(RUN, CHAIN)

    async def main() -> None:
        sources = [await crowd.add(50, lie), await crowd.add(51)]
        caught = await crowd.catch_up(sources, CHAIN[0].after)
        assert caught.replayed
        assert_same_head(caught.head, CHAIN[2].after)
        crowd.store = MemoryStore()
        lonely = await crowd.catch_up(sources[:1], CHAIN[0].after)
        assert not lonely.replayed  # the state itself was downloaded instead, and verified
        assert_same_head(lonely.head, CHAIN[2].after)

    run_virtual(main())


def test_results_from_one_source_are_kept_when_another_takes_over() -> None:
    crowd = SourcePeers(RUN, CHAIN)

    async def give_one(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults):
            return False
        made = CHAIN[request.round - 1]
        chunk = request.chunks[0]
        await stream.send(
            wire.ChunkResult(chunk, made.value.contributors[chunk], made.results[chunk]), crowd.permit(stream.remote)
        )
        return True

    async def main() -> None:
        sources = [await crowd.add(50, give_one), await crowd.add(51, give_one), await crowd.add(52)]
        caught = await crowd.catch_up(sources, CHAIN[0].after)
        assert caught.replayed
        assert_same_head(caught.head, CHAIN[2].after)
        assert caught.bytes_received == sum(len(made.record) for made in CHAIN[1:]) + 2 * RUN.encoded_bytes_total

    run_virtual(main())


def test_trickling_source_causes_only_a_bounded_delay() -> None:
    """The source claims to be furthest ahead, and sends one valid record every nine seconds."""
    chain = make_chain(RUN, 20)

    async def trickle(stream: AuditedStream, request: wire.Request) -> bool:
        match request:
            case wire.GetStatus():
                await stream.send(wire.Status(10**6, bytes(32), 0, ""))
                return True
            case wire.GetRecords(first):
                for made in chain[first - 1 :]:
                    await asyncio.sleep(9)
                    await stream.send(wire.RecordIs(made.record))
                await stream.send(wire.Missing())
                return True
            case _:
                return False

    async def main() -> None:
        crowd = SourcePeers(RUN, chain)
        sources = [await crowd.add(50, trickle), await crowd.add(51)]
        began_s = asyncio.get_running_loop().time()
        caught = await crowd.catch_up(sources)
        assert_same_head(caught.head, chain[-1].after)
        # Once for the records, and once to see that nothing newer has come.
        assert asyncio.get_running_loop().time() - began_s < 2 * SOURCE_LIMIT_S

    run_virtual(main())


def test_downloaded_initial_state_is_checked_against_the_charter() -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)

        async def no_records(stream: AuditedStream, request: wire.Request) -> bool:
            if isinstance(request, wire.GetRecords):
                await stream.send(wire.Missing())
                return True
            return False

        caught = await crowd.catch_up([await crowd.add(50, no_records, chain=CHAIN[:1])])
        assert_same_head(caught.head, initial_head(RUN))

    run_virtual(main())


def test_partial_download_resumes_after_the_swarm_has_advanced() -> None:
    chain = make_chain(RUN, 4)
    begun = chain[2].after
    pieces = [
        chunk_bytes(vector_N[RUN.grid.bounds(chunk)])
        for vector_N in (begun.base_N, *begun.outer_VN)
        for chunk in range(3)
    ]

    async def main() -> None:
        crowd = SourcePeers(RUN, chain)
        partial = await crowd.partials.open(Target(3, begun.state_digest))
        for index in range(len(pieces) - 1):
            await crowd.partials.keep(partial, index, pieces[index])
        caught = await crowd.catch_up([await crowd.add(50), await crowd.add(51)])
        assert_same_head(caught.head, chain[3].after)
        progress = [event for event in crowd.seen if isinstance(event, events.StateProgress)]
        assert {event.round for event in progress} == {4}
        assert progress[0].pieces == len(pieces) - 2  # one chunk could take no outer step without its momentum
        assert crowd.partials.target() is None
        assert [crowd.store.load_record(number) is not None for number in range(1, 5)] == [True] * 4

    run_virtual(main())


def test_unavailable_or_unrecorded_partial_download_is_replaced() -> None:
    async def main() -> None:
        for target in (Target(1, CHAIN[0].after.state_digest), Target(2, bytes(32)), Target(9, bytes(32))):
            crowd = SourcePeers(RUN, CHAIN)
            partial = await crowd.partials.open(target)
            await crowd.partials.keep(partial, 0, bytes(4 * RUN.grid.length(0)))
            caught = await crowd.catch_up([await crowd.add(50)])
            assert_same_head(caught.head, CHAIN[2].after)

    run_virtual(main())


@pytest.mark.parametrize("missed", [1, KEPT_ROUNDS, KEPT_ROUNDS + 1])
def test_missed_rounds_are_replayed_up_to_a_limit_and_then_the_state_is_downloaded(missed: int) -> None:
    chain = make_chain(RUN, missed + 1)

    async def main() -> None:
        crowd = SourcePeers(RUN, chain)
        caught = await crowd.catch_up([await crowd.add(50)], chain[0].after)
        assert_same_head(caught.head, chain[-1].after)
        records = sum(len(made.record) for made in chain[1:])
        state_bytes = 4 * RUN.grid.elements * (1 + RUN.outer_optimizer.vectors)
        if missed <= KEPT_ROUNDS:
            assert caught.replayed
            assert caught.bytes_received == records + missed * RUN.encoded_bytes_total
        else:
            assert not caught.replayed
            assert caught.bytes_received == records + state_bytes

    run_virtual(main())


@pytest.mark.parametrize("cut_s", [1.0, 6.0, 12.0, 20.0])
def test_outage_loses_no_downloaded_pieces(cut_s: float) -> None:
    newest = CHAIN[2].after
    target = Target(3, newest.state_digest)
    pieces = [
        chunk_bytes(vector_N[RUN.grid.bounds(chunk)])
        for vector_N in (newest.base_N, *newest.outer_VN)
        for chunk in range(RUN.grid.chunks)
    ]
    crowd = SourcePeers(RUN, CHAIN)
    sources = list[PeerId]()
    cuts = list[PeerId]()

    async def cut_once(stream: AuditedStream, request: wire.Request) -> bool:
        """Make all sources unreachable for a while, once the state has been requested."""
        if not isinstance(request, wire.GetState) or cuts:
            return False
        cuts.append(stream.remote)
        crowd.network.partition([NEWCOMER.peer_id], sources)
        asyncio.get_running_loop().call_later(cut_s, crowd.network.heal)
        return True

    async def main() -> None:
        sources.extend([await crowd.add(50, cut_once), await crowd.add(51, cut_once)])
        partial = await crowd.partials.open(target)
        for index in range(len(pieces) - 1):
            await crowd.partials.keep(partial, index, pieces[index])
        for _ in range(10):
            try:
                caught = await crowd.catch_up(sources)
                break
            except NetworkError:
                assert crowd.partials.target() == target
                await asyncio.sleep(1.0)
        else:
            raise AssertionError("never caught up")
        assert_same_head(caught.head, newest)
        progress = [event for event in crowd.seen if isinstance(event, events.StateProgress)]
        assert {event.round for event in progress} == {3}
        assert progress[0].pieces == len(pieces) - 1

    run_virtual(main())


def test_partial_download_is_replaced_when_only_an_older_state_is_available() -> None:
    async def have_no_newest(stream: AuditedStream, request: wire.Request) -> bool:
        if isinstance(request, wire.GetState) and request.round == 3:
            await stream.send(wire.Missing())
            return True
        return False

    async def give_no_state(stream: AuditedStream, request: wire.Request) -> bool:
        return isinstance(request, wire.GetState)

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        partial = await crowd.partials.open(Target(3, CHAIN[2].after.state_digest))
        await crowd.partials.keep(partial, 0, bytes(4 * RUN.grid.length(0)))
        caught = await crowd.catch_up([await crowd.add(50, give_no_state), await crowd.add(51, have_no_newest)])
        assert_same_head(caught.head, CHAIN[2].after)  # round 2 was downloaded, and round 3 replayed

    run_virtual(main())


@pytest.mark.parametrize(
    ("liar", "is_asked_again"),
    [
        ("bends a piece", False),
        ("sends a piece far away", False),
        ("swaps leaves", True),
        ("gives too few leaves", True),
    ],
)
def test_source_of_a_wrong_piece_is_banned_but_one_on_another_chain_is_retried(liar: str, is_asked_again: bool) -> None:
    """The second try is made by the same process. Wrong leaves in the first try may be those of another chain."""

    async def main() -> None:
        times = 0

        async def lie(stream: AuditedStream, request: wire.Request) -> bool:
            nonlocal times
            times += isinstance(request, wire.GetState)
            return await LIARS[liar](stream, request)

        crowd = SourcePeers(RUN, CHAIN)
        bad = await crowd.add(50, lie)
        good = await crowd.add(51)
        with pytest.raises(NetworkError):
            await crowd.catch_up([bad])
        first = times
        assert_same_head((await crowd.catch_up([bad, good])).head, CHAIN[2].after)
        assert (times > first) == is_asked_again

    run_virtual(main())


def test_restarted_process_refetches_no_record_or_piece_after_further_rounds(tmp_path: Path) -> None:
    begun = CHAIN[0].after
    kept = RUN.grid.chunks - 1

    async def give_only_records(stream: AuditedStream, request: wire.Request) -> bool:
        return isinstance(request, wire.GetState) and await have_nothing(stream, request)

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        with pytest.raises(NetworkError):
            await crowd.catch_up([await crowd.add(50, give_only_records)])
        earlier = DownloadStore(RUN, tmp_path, print)
        partial = await earlier.open(Target(1, begun.state_digest))
        for vector, vector_N in enumerate(begun.vectors):
            for chunk in range(kept):
                data = chunk_bytes(vector_N[RUN.grid.bounds(chunk)])
                await earlier.keep(partial, vector * RUN.grid.chunks + chunk, data)
        crowd.partials = DownloadStore(RUN, tmp_path, print)
        caught = await crowd.catch_up([await crowd.add(51)])
        assert_same_head(caught.head, CHAIN[2].after)
        assert caught.bytes_received == 2 * kept * RUN.encoded_bytes(0) + 2 * 4 * RUN.grid.length(kept)

    asyncio.run(main())  # a real loop, since files are written in threads
    assert not list(tmp_path.iterdir())


def test_any_number_of_rounds_is_replayed_without_a_checkpoint_if_no_state_is_served() -> None:
    chain = make_chain(RUN, KEPT_ROUNDS + 4)
    crowd = SourcePeers(RUN, chain)

    async def archive(stream: AuditedStream, request: wire.Request) -> bool:
        if isinstance(request, wire.GetResults):
            made = chain[request.round - 1]
            for chunk in request.chunks:
                result = wire.ChunkResult(chunk, made.value.contributors[chunk], made.results[chunk])
                await stream.send(result, crowd.permit(stream.remote))
        return isinstance(request, wire.GetResults | wire.GetState)

    async def main() -> None:
        caught = await crowd.catch_up([await crowd.add(50, archive)], chain[0].after)
        assert_same_head(caught.head, chain[-1].after)
        assert caught.replayed
        assert not crowd.store.snapshots()

    run_virtual(main())


@pytest.mark.parametrize("record", [OTHER_CHAIN[0].record, CHAIN[0].record[:-9]], ids=["lost chain", "damaged"])
def test_damaged_or_abandoned_saved_records_are_replaced(record: bytes) -> None:
    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        await crowd.store.save_record(1, record)
        assert_same_head((await crowd.catch_up([await crowd.add(50)])).head, CHAIN[2].after)
        assert crowd.store.load_record(1) == CHAIN[0].record

    run_virtual(main())


def test_source_that_keeps_sending_records_does_not_time_out() -> None:
    chain = make_chain(RUN, 16)

    async def slowly(stream: AuditedStream, request: wire.Request) -> bool:
        for made in chain:
            await asyncio.sleep(1.25 * SOURCE_LIMIT_S / len(chain))
            await stream.send(wire.RecordIs(made.record))
        return await have_nothing(stream, request)

    async def main() -> None:
        crowd = SourcePeers(RUN, chain)
        kept = StoredChain(RUN, MemoryStore())
        faults = list[str]()
        await ChainClient(kept, notify=faults.append).fetch(crowd.caller(), await crowd.add(50, slowly))
        assert (kept.position.round, faults) == (len(chain), [])

    run_virtual(main())


def test_source_with_only_later_records_does_not_cost_downloaded_pieces() -> None:
    async def give_only_records(stream: AuditedStream, request: wire.Request) -> bool:
        return isinstance(request, wire.GetState | wire.GetResults) and await have_nothing(stream, request)

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        begun = CHAIN[0].after
        partial = await crowd.partials.open(Target(1, begun.state_digest))
        for vector, vector_N in enumerate(begun.vectors):
            await crowd.partials.keep(partial, vector * RUN.grid.chunks, chunk_bytes(vector_N[RUN.grid.bounds(0)]))
        with pytest.raises(NetworkError):
            await crowd.catch_up([await crowd.add(50, give_only_records)])
        assert_same_head((await crowd.catch_up([await crowd.add(51)])).head, CHAIN[2].after)
        assert next(event for event in crowd.seen if isinstance(event, events.StateProgress)).pieces == 2

    run_virtual(main())
