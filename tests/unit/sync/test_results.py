"""Tests of fetching a round's results, its averaged chunks, from peers that hold them but are slow or lack some.

A peer needs them to replay a round that it has missed, or to vote on one whose all-reduce it did not complete.
"""

import asyncio
from pathlib import Path

import pytest

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.round.attempts.shared_steps import collect_results
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.memory_store import MemoryStore
from swarm.storage.placement import IN_FILES
from swarm.storage.stored_chain import Archive
from swarm.sync.results import MAX_ASKED, fetch_results
from tests.legacy_charters import legacy_charter
from tests.unit.chain.samples import make_chain, small_charter
from tests.unit.sync.faulty_answers import result_of, send_result, stall
from tests.unit.sync.source_peers import SourcePeers, assert_same_head

RUN = Run(small_charter())
CHAIN = make_chain(RUN, rounds=2)
ROUND_1, ROUND_2 = CHAIN
ALL_CHUNKS = [0, 1, 2]


def test_fetched_results_are_stored_on_disk_if_the_state_is(tmp_path: Path) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        holders = [await sources.add(49)]
        store = MemoryStore()
        store.chunks = ChunkStores(IN_FILES, tmp_path)
        archive = Archive(RUN, store)

        fetched = await fetch_results(
            RUN, sources.caller(), holders, ROUND_2.value, ROUND_2.digest, chunks=[0, 1], hold=archive.hold
        )

        assert fetched == {chunk: ROUND_2.results[chunk] for chunk in (0, 1)}
        assert archive.slots.slots.is_on_disk
        assert archive.slots.used_slots == 2

    run_virtual(main())


def test_results_missing_at_one_holder_come_from_the_next() -> None:
    async def lack_first_chunk(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults):
            return False
        for chunk in request.chunks:
            if chunk == 0:
                await stream.send(wire.Missing())
            else:
                await send_result(stream, result_of(ROUND_2, chunk))
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        incomplete = await sources.add(50, lack_first_chunk)
        complete = await sources.add(51)

        fetched = await fetch_results(RUN, sources.caller(), [incomplete], ROUND_2.value, ROUND_2.digest, ALL_CHUNKS)
        assert fetched == {chunk: ROUND_2.results[chunk] for chunk in (1, 2)}

        caught_up = await sources.catch_up([incomplete, complete], head=ROUND_1.after)
        assert caught_up.replayed
        assert_same_head(caught_up.head, ROUND_2.after)
        assert caught_up.bytes_received == len(ROUND_2.record) + RUN.encoded_bytes_total

    run_virtual(main())


def test_a_holder_that_stalls_is_not_waited_for_again_and_the_next_completes_a_vote(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarm.sync.results.MAX_ASKED", 1)  # one request for each chunk

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)

        results = await collect_results(
            run=RUN,
            value=ROUND_2.value,
            digest=ROUND_2.digest,
            reduction=None,
            archive=Archive(RUN, MemoryStore()),
            caller=sources.caller(),
            holders=[await sources.add(50, stall), await sources.add(51)],
        )

        assert results == list(ROUND_2.results)
        assert monotonic_s() < 15.0  # a stalled holder is given up after 10 s

    run_virtual(main())


def test_a_holder_that_gets_the_results_later_relieves_a_slow_one() -> None:
    async def answer_after_nine_seconds(stream: AuditedStream, request: wire.Request) -> bool:
        await asyncio.sleep(9)
        return False

    async def lack_results_for_two_seconds(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults) or monotonic_s() > 2:
            return False
        for _ in request.chunks:
            await stream.send(wire.Missing())
        return True

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        holders = [
            await sources.add(50, answer_after_nine_seconds),
            await sources.add(51, lack_results_for_two_seconds),
        ]

        fetched = await fetch_results(RUN, sources.caller(), holders, ROUND_2.value, ROUND_2.digest, ALL_CHUNKS)

        assert fetched == dict(enumerate(ROUND_2.results))
        assert monotonic_s() < 4

    run_virtual(main())


def test_largest_request_for_results_fits_into_one_message() -> None:
    last_chunks_of_a_huge_model = tuple(range(2**20 - MAX_ASKED, 2**20))

    request = wire.GetResults(wire.MAX_ROUND, bytes(32), last_chunks_of_a_huge_model)

    assert len(wire.encode(request)) <= wire.MAX_REQUEST_BYTES


def test_a_large_model_is_asked_for_in_several_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.sync.results.MAX_ASKED", 2)

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        holder = await sources.add(50)

        fetched = await fetch_results(RUN, sources.caller(), [holder], ROUND_2.value, ROUND_2.digest, ALL_CHUNKS)

        assert fetched == dict(enumerate(ROUND_2.results))
        assert sources.asked == [holder, holder]

    run_virtual(main())


def test_the_uplinks_of_several_holders_add_up() -> None:
    chunks = 96
    run = Run(legacy_charter(genesis=3, elements=chunks * 256, chunk_elements=256))
    (sample,) = make_chain(run, rounds=1)
    sent_chunks = list[int]()

    async def send_one_chunk_a_second(stream: AuditedStream, request: wire.Request) -> bool:
        assert isinstance(request, wire.GetResults)
        for chunk in request.chunks:
            await asyncio.sleep(1.0)
            await send_result(stream, result_of(sample, chunk))
            sent_chunks.append(chunk)
        return True

    async def main() -> None:
        sources = SourcePeers(run, [sample])
        holders = [await sources.add(50 + index, send_one_chunk_a_second) for index in range(4)]

        fetched = await fetch_results(run, sources.caller(), holders, sample.value, sample.digest, range(chunks))

        assert fetched == dict(enumerate(sample.results))
        assert monotonic_s() < 1.2 * chunks / len(holders)
        assert len(sent_chunks) < 1.15 * chunks

    run_virtual(main())
