"""Tests of fetching a round's means by digest, for catching up or voting, when holders are slow or lack some."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.round.shared_steps import collect_results
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.memory_store import MemoryStore
from swarm.storage.placement import IN_FILES
from swarm.storage.stored_chain import Archive
from swarm.sync.results import MAX_ASKED, fetch_results
from tests.simulation import make_charter
from tests.unit.chain.samples import make_chain, small_charter
from tests.unit.sync.source_peers import SourcePeers, assert_same_head

RUN = Run(small_charter())
CHAIN = make_chain(RUN, 2)
MADE = CHAIN[1]
CROWD = SourcePeers(RUN, CHAIN)


async def lack_the_first(stream: AuditedStream, request: wire.Request) -> bool:
    """One chunk is gone from this holder's disk."""
    if not isinstance(request, wire.GetResults):
        return False
    made = CHAIN[request.round - 1]
    for chunk in request.chunks:
        given = wire.ChunkResult(chunk, made.value.contributors[chunk], made.results[chunk])
        await stream.send(given if chunk else wire.Missing(), CROWD.permit(stream.remote) if chunk else None)
    return True


def test_fetched_results_are_stored_on_disk_if_the_state_is(tmp_path: Path) -> None:
    async def main() -> None:
        store = MemoryStore()
        store.chunks = ChunkStores(IN_FILES, tmp_path)
        archive = Archive(RUN, store)
        holders = [await CROWD.add(49)]
        found = await fetch_results(RUN, CROWD.caller(), holders, MADE.value, MADE.digest, [0, 1], hold=archive.hold)
        assert found == {chunk: MADE.results[chunk] for chunk in (0, 1)}
        assert archive.slots.slots.is_on_disk
        assert archive.slots.used_slots == 2

    run_virtual(main())


def test_results_missing_at_one_holder_come_from_the_next() -> None:
    async def main() -> None:
        holders = [await CROWD.add(50, lack_the_first), await CROWD.add(51)]
        found = await fetch_results(RUN, CROWD.caller(), holders[:1], MADE.value, MADE.digest, [0, 1, 2])
        assert found == {chunk: MADE.results[chunk] for chunk in (1, 2)}
        caught = await CROWD.catch_up(holders, CHAIN[0].after)
        assert caught.replayed
        assert_same_head(caught.head, MADE.after)
        assert caught.bytes_received == len(MADE.record) + RUN.encoded_bytes_total

    run_virtual(main())


def test_a_holder_that_stalls_is_not_waited_for_again_and_the_next_completes_a_vote(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarm.sync.results.MAX_ASKED", 1)
    crowd = SourcePeers(RUN, CHAIN)

    async def stall(stream: AuditedStream, request: wire.Request) -> bool:
        await asyncio.sleep(10_000)
        return True

    async def main() -> None:
        results = await collect_results(
            run=RUN,
            value=MADE.value,
            digest=MADE.digest,
            reduction=None,
            archive=Archive(RUN, MemoryStore()),
            caller=crowd.caller(),
            holders=[await crowd.add(50, stall), await crowd.add(51)],
        )
        assert results == list(MADE.results)
        assert asyncio.get_running_loop().time() < 15.0

    run_virtual(main())


def test_a_holder_that_gets_the_results_later_relieves_a_slow_one() -> None:
    crowd = SourcePeers(RUN, CHAIN)

    async def be_slow(stream: AuditedStream, request: wire.Request) -> bool:
        await asyncio.sleep(9)
        return False

    async def still_check(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetResults) or asyncio.get_running_loop().time() > 2:
            return False
        for _ in request.chunks:
            await stream.send(wire.Missing())
        return True

    async def main() -> None:
        holders = [await crowd.add(50, be_slow), await crowd.add(51, still_check)]
        found = await fetch_results(RUN, crowd.caller(), holders, MADE.value, MADE.digest, [0, 1, 2])
        assert found == dict(enumerate(MADE.results))
        assert asyncio.get_running_loop().time() < 4

    run_virtual(main())


def test_a_large_model_is_asked_for_in_several_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    largest = wire.GetResults(wire.MAX_ROUND, bytes(32), tuple(range(2**20 - MAX_ASKED, 2**20)))
    assert len(wire.encode(largest)) <= wire.MAX_REQUEST_BYTES
    monkeypatch.setattr("swarm.sync.results.MAX_ASKED", 2)
    crowd = SourcePeers(RUN, CHAIN)

    async def main() -> None:
        holder = await crowd.add(50)
        found = await fetch_results(RUN, crowd.caller(), [holder], MADE.value, MADE.digest, [0, 1, 2])
        assert found == dict(enumerate(MADE.results))
        assert len(crowd.asked) == 2

    run_virtual(main())


def test_the_uplinks_of_several_holders_add_up() -> None:
    run = Run(make_charter(3, elements=96 * 256, chunk_elements=256))
    (made,) = make_chain(run, 1)
    crowd = SourcePeers(run, [made])
    sent = list[int]()

    async def one_a_second(stream: AuditedStream, request: wire.Request) -> bool:
        assert isinstance(request, wire.GetResults)
        for chunk in request.chunks:
            await asyncio.sleep(1.0)
            result = wire.ChunkResult(chunk, made.value.contributors[chunk], made.results[chunk])
            await stream.send(result, crowd.permit(stream.remote))
            sent.append(chunk)
        return True

    async def main() -> None:
        holders = [await crowd.add(50 + number, one_a_second) for number in range(4)]
        found = await fetch_results(run, crowd.caller(), holders, made.value, made.digest, range(96))
        assert found == dict(enumerate(made.results))
        assert asyncio.get_running_loop().time() < 1.2 * 96 / 4
        assert len(sent) < 1.15 * 96

    run_virtual(main())
