"""Tests of `ChunkResults`, which keeps the first well-formed result of each chunk and notifies waiters once.

A result is the encoded mean of one chunk, with a bitmap of the peers that contributed to it.
"""

import asyncio

import numpy as np
import pytest

from swarm.chain.roster import result_digest
from swarm.errors import ProtocolError
from swarm.net.wire import ChunkResult
from swarm.reduce.attempt import check_requested
from swarm.vector.chunk_store import ChunkStore
from tests.unit.reduce.sample_results import empty_results, make_result
from tests.unit.round.hand_reduction import RUN
from tests.unit.vector.full_store import make_full_store

LAST_CHUNK = RUN.grid.chunks - 1


def test_results_are_kept_with_their_digests() -> None:
    results, notified = empty_results()
    arrival_order = list(reversed(range(RUN.grid.chunks)))

    for chunk in arrival_order:
        assert not results.are_complete
        assert chunk not in results

        result = make_result(chunk)
        results.adopt(result)

        assert results.digest(chunk) == result_digest(result.contributors, result.data)
        assert results[chunk].contributors == result.contributors
        assert bytes(results[chunk].data) == bytes(result.data)

    assert results.are_complete
    assert notified == arrival_order


def test_adopted_result_survives_reuse_of_the_receive_buffer() -> None:
    """A stream reads its next message into the same memory."""
    results, _ = empty_results()
    result = make_result(chunk=0)
    original = bytes(result.data)

    results.adopt(result)
    result.data[:] = bytes(len(result.data))

    assert bytes(results[0].data) == original


def test_a_result_that_is_still_being_sent_outlasts_its_attempt_and_then_frees_its_slot() -> None:
    store = ChunkStore(RUN.encoded_bytes(0))
    unsent_tail = None

    # A slow stream keeps a view of the first attempt's result, while later attempts reuse the store.
    for attempt in range(3):
        results, _ = empty_results(store)
        for chunk in range(RUN.grid.chunks):
            results.adopt(make_result(chunk, seed=attempt))
        if attempt == 0:
            unsent_tail = results[0].data[10:]
        results.release()

    assert unsent_tail == make_result(chunk=0, seed=0).data[10:]
    assert store.used_slots == 1
    assert store.spare_slots == RUN.grid.chunks

    del unsent_tail
    assert store.used_slots == 0


def test_a_full_disk_loses_no_result() -> None:
    results, _ = empty_results(make_full_store(RUN.encoded_bytes(0)))

    results.adopt(make_result(chunk=0))

    assert results[0].data == make_result(chunk=0).data


def test_first_result_of_a_chunk_is_kept() -> None:
    results, notified = empty_results()
    results.adopt(make_result(chunk=1, seed=1))
    first_digest = results.digest(1)

    results.adopt(make_result(chunk=1, seed=2))

    assert results.digest(1) == first_digest
    assert notified == [1]


VALID_BITMAP = make_result(chunk=0).contributors
VALID_DATA = bytes(make_result(chunk=0).data)
OVERSIZED_MEAN_n = np.full(RUN.grid.length(0), 2 * RUN.charter.reduce.max_rms, np.float32)
# An encoding begins with the scale of its first block, as a bfloat16.
SCALE_OF_NAN = (0x7FC0).to_bytes(2, "little")
SCALE_OF_1E38 = (0x7E96).to_bytes(2, "little")


@pytest.mark.parametrize(
    ("bitmap", "data"),
    [
        pytest.param(VALID_BITMAP, VALID_DATA[:-1], id="data too short"),
        pytest.param(VALID_BITMAP, VALID_DATA + b"\0", id="data too long"),
        pytest.param(VALID_BITMAP + b"\0", VALID_DATA, id="bitmap too long"),
        pytest.param(b"\xff", VALID_DATA, id="contributors outside the roster"),
        pytest.param(VALID_BITMAP, SCALE_OF_NAN + VALID_DATA[2:], id="scale of NaN"),
        pytest.param(VALID_BITMAP, SCALE_OF_1E38 + VALID_DATA[2:], id="scale of 1e38"),
        pytest.param(VALID_BITMAP, RUN.codec.encode(OVERSIZED_MEAN_n), id="values above the charter's limit"),
    ],
)
def test_malformed_result_is_refused_and_not_stored(bitmap: bytes, data: bytes) -> None:
    results, notified = empty_results()

    with pytest.raises(ProtocolError):
        results.adopt(ChunkResult(0, bitmap, memoryview(data)))

    assert 0 not in results
    assert notified == []
    assert results.digest(0) is None


def test_a_short_last_chunk_has_its_own_size() -> None:
    results, _ = empty_results()
    full_size = make_result(chunk=0)

    with pytest.raises(ProtocolError):
        results.adopt(ChunkResult(LAST_CHUNK, full_size.contributors, full_size.data))

    results.adopt(make_result(LAST_CHUNK))
    assert LAST_CHUNK in results


def test_waiter_is_notified_once_whether_it_asks_before_or_after_the_result() -> None:
    async def main() -> None:
        results, _ = empty_results()
        early = asyncio.Queue[int]()
        late = asyncio.Queue[int]()
        results.notify_when_ready(chunk=0, waiter=early)
        results.notify_when_ready(chunk=1, waiter=early)
        assert early.empty()

        results.adopt(make_result(chunk=0))
        results.notify_when_ready(chunk=0, waiter=late)

        for waiter in (early, late):
            assert waiter.get_nowait() == 0
            assert waiter.empty()

    asyncio.run(main())


def test_a_result_that_nobody_asked_for_is_refused() -> None:
    check_requested(make_result(chunk=1), requested={0, 1})

    with pytest.raises(ProtocolError, match="not asked for"):
        check_requested(make_result(chunk=1), requested={0})


def test_released_results_are_forgotten() -> None:
    results, _ = empty_results()
    results.adopt(make_result(chunk=0))

    results.release()

    assert 0 not in results
