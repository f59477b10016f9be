"""Tests of `StoredChain`, a chain of records without model state: it accepts only the next valid record."""

import asyncio

import pytest

from swarm.chain.position import ChainPosition
from swarm.chain.records import Record, round_of
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.unit.chain.samples import make_chain, small_charter

RUN = Run(small_charter())
SAMPLES = make_chain(RUN, rounds=3)
RECORD_1, RECORD_2, RECORD_3 = (sample.record for sample in SAMPLES)
HEADS = [SAMPLES[0].before] + [sample.after for sample in SAMPLES]


def assert_at_round(chain: StoredChain, round_number: int) -> None:
    head = HEADS[round_number]
    expected = ChainPosition(round_number, head.record_digest, head.voter_set, head.state_digest, head.rules)
    assert chain.position == expected


def test_chain_ignores_a_record_that_is_too_far_ahead() -> None:
    chain = StoredChain(RUN, MemoryStore())
    assert_at_round(chain, 0)

    asyncio.run(chain.advance(RECORD_2))

    assert_at_round(chain, 0)


def test_chain_advances_record_by_record_and_ignores_old_ones() -> None:
    chain = StoredChain(RUN, MemoryStore())

    for round_number, record in enumerate([RECORD_1, RECORD_2, RECORD_3], start=1):
        asyncio.run(chain.advance(record))
        asyncio.run(chain.advance(RECORD_1))
        assert_at_round(chain, round_number)

    assert [chain.record(round_number) for round_number in range(5)] == [None, RECORD_1, RECORD_2, RECORD_3, None]


@pytest.mark.parametrize(
    "record",
    [wire.encode(Record(SAMPLES[0].encoded, votes=())), b"", b"\xc1"],
    ids=["no votes", "empty", "not msgpack"],
)
def test_a_record_that_no_quorum_signed_is_refused(record: bytes) -> None:
    chain = StoredChain(RUN, MemoryStore())

    with pytest.raises(ProtocolError):
        asyncio.run(chain.advance(record))

    assert_at_round(chain, 0)
    assert chain.record(1) is None


def test_chain_loads_its_stored_records_as_far_as_they_verify() -> None:
    store = MemoryStore()
    asyncio.run(store.save_records(first=1, records=[RECORD_1, RECORD_2, RECORD_3]))
    assert_at_round(StoredChain(RUN, store), 3)

    asyncio.run(store.save_record(2, RECORD_2[:-1]))
    chain = StoredChain(RUN, store)
    assert_at_round(chain, 1)
    assert chain.record(3) is None

    asyncio.run(chain.advance(RECORD_2))
    assert_at_round(chain, 2)


def test_round_of_reads_the_round_number_of_a_record() -> None:
    assert [round_of(record) for record in (RECORD_1, RECORD_2, RECORD_3)] == [1, 2, 3]
