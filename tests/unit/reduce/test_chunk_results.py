"""Tests of `ChunkResults`, which keeps the first well-formed result of each chunk and notifies waiters once."""

import asyncio

import numpy as np
import pytest

from swarm.chain.roster import result_digest
from swarm.errors import ProtocolError
from swarm.net.wire import ChunkResult
from swarm.reduce.attempt import ChunkResults, check_requested
from swarm.vector.chunk_store import ChunkStore
from tests.unit.round.hand_reduction import RUN, roster_with_weights
from tests.unit.vector.full_store import make_full_store

ROSTER = roster_with_weights((1, 1, 1))
LAST = RUN.grid.chunks - 1


def result(chunk: int, seed: int = 0, participants: tuple[int, ...] = (0, 1)) -> ChunkResult:
    x_n = np.random.default_rng([chunk, seed]).standard_normal(RUN.grid.length(chunk)).astype(np.float32)
    return ChunkResult(chunk, ROSTER.bitmap(participants), memoryview(bytearray(RUN.codec.encode(x_n))))


def gathered(store: ChunkStore | None = None) -> tuple[ChunkResults, list[int]]:
    notified: list[int] = []
    return ChunkResults(RUN, ROSTER, store or ChunkStore(RUN.encoded_bytes(0)), notified.append), notified


def test_results_are_kept_with_their_digests() -> None:
    results, notified = gathered()
    made = [result(chunk) for chunk in range(RUN.grid.chunks)]
    for one in reversed(made):
        assert not results.are_complete
        assert one.chunk not in results
        results.adopt(one)
        assert results.digest(one.chunk) == result_digest(one.contributors, one.data)
        assert (results[one.chunk].contributors, bytes(results[one.chunk].data)) == (one.contributors, bytes(one.data))
    assert results.are_complete
    assert notified == list(reversed(range(RUN.grid.chunks)))


def test_adopted_result_survives_reuse_of_the_receive_buffer() -> None:
    """A lane reads the next frame into the same memory."""
    results, _ = gathered()
    one = result(0)
    kept = bytes(one.data)
    results.adopt(one)
    one.data[:] = bytes(len(one.data))
    assert bytes(results[0].data) == kept


def test_a_result_that_is_still_being_sent_outlasts_its_attempt_and_then_frees_its_slot() -> None:
    store = ChunkStore(RUN.encoded_bytes(0))
    sent = None
    for attempt in range(3):
        results, _ = gathered(store)
        for chunk in range(RUN.grid.chunks):
            results.adopt(result(chunk, seed=attempt))
        sent = sent or results[0].data[10:]
        results.release()
    assert sent == result(0).data[10:]
    assert (store.used_slots, store.spare_slots) == (1, RUN.grid.chunks)
    del sent
    assert store.used_slots == 0


def test_a_full_disk_loses_no_result() -> None:
    results, _ = gathered(make_full_store(RUN.encoded_bytes(0)))
    results.adopt(result(0))
    assert results[0].data == result(0).data


def test_first_result_of_a_chunk_is_kept() -> None:
    results, notified = gathered()
    results.adopt(result(1, seed=1))
    digest = results.digest(1)
    results.adopt(result(1, seed=2))
    assert results.digest(1) == digest
    assert notified == [1]


NAN_BF16 = 0x7FC0
SCALE_1E38_BF16 = 0x7E96
BAD = ("short", "long", "bitmap too long", "bitmap of nobody there", "scale of NaN", "scale of 1e38", "too loud")


@pytest.mark.parametrize("bad", BAD)
def test_malformed_result_is_refused_and_not_stored(bad: str) -> None:
    results, notified = gathered()
    one = result(0)
    data = bytes(one.data)
    bitmap = one.contributors
    loud_n = np.full(RUN.grid.length(0), 2 * RUN.charter.reduce.max_rms, np.float32)
    malformed = {
        "short": ChunkResult(0, bitmap, memoryview(data[:-1])),
        "long": ChunkResult(0, bitmap, memoryview(data + b"\0")),
        "bitmap too long": ChunkResult(0, bitmap + b"\0", memoryview(data)),
        "bitmap of nobody there": ChunkResult(0, b"\xff", memoryview(data)),
        "scale of NaN": ChunkResult(0, bitmap, memoryview(NAN_BF16.to_bytes(2, "little") + data[2:])),
        "scale of 1e38": ChunkResult(0, bitmap, memoryview(SCALE_1E38_BF16.to_bytes(2, "little") + data[2:])),
        "too loud": ChunkResult(0, bitmap, memoryview(RUN.codec.encode(loud_n))),
    }[bad]
    with pytest.raises(ProtocolError):
        results.adopt(malformed)
    assert 0 not in results
    assert notified == []
    assert results.digest(0) is None


def test_a_short_last_chunk_has_its_own_size() -> None:
    results, _ = gathered()
    with pytest.raises(ProtocolError):
        results.adopt(ChunkResult(LAST, result(0).contributors, result(0).data))
    results.adopt(result(LAST))
    assert LAST in results


def test_waiter_is_notified_once_whether_it_asks_before_or_after_the_result() -> None:
    async def main() -> None:
        results, _ = gathered()
        early = asyncio.Queue[int]()
        late = asyncio.Queue[int]()
        results.notify_when_ready(0, early)
        results.notify_when_ready(1, early)
        assert early.empty()
        results.adopt(result(0))
        results.notify_when_ready(0, late)
        assert (early.get_nowait(), late.get_nowait()) == (0, 0)
        assert early.empty()
        assert late.empty()

    asyncio.run(main())


def test_a_result_that_nobody_asked_for_is_refused() -> None:
    check_requested(result(1), {0, 1})
    with pytest.raises(ProtocolError, match="not asked for"):
        check_requested(result(1), {0})


def test_released_results_are_forgotten() -> None:
    results, _ = gathered()
    results.adopt(result(0))
    results.release()
    assert 0 not in results
