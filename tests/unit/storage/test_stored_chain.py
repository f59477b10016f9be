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
MADE = make_chain(RUN, 3)


def stands_at(chain: StoredChain, number: int) -> None:
    head = MADE[number - 1].after if number else MADE[0].before
    assert chain.position == ChainPosition(number, head.record_digest, head.voter_set, head.state_digest, head.rules)


def test_chain_advances_record_by_record_and_ignores_other_rounds() -> None:
    async def main() -> None:
        chain = StoredChain(RUN, MemoryStore())
        stands_at(chain, 0)
        await chain.advance(MADE[1].record)
        stands_at(chain, 0)
        for number, made in enumerate(MADE, 1):
            await chain.advance(made.record)
            await chain.advance(MADE[0].record)
            stands_at(chain, number)
        assert [chain.record(number) for number in range(5)] == [None, *(made.record for made in MADE), None]

    asyncio.run(main())


def test_a_record_that_no_quorum_signed_is_refused() -> None:
    async def main() -> None:
        chain = StoredChain(RUN, MemoryStore())
        for bad in (wire.encode(Record(MADE[0].encoded, ())), b"", b"\xc1"):
            with pytest.raises(ProtocolError):
                await chain.advance(bad)
        stands_at(chain, 0)
        assert chain.record(1) is None

    asyncio.run(main())


def test_chain_loads_its_stored_records_as_far_as_they_verify() -> None:
    async def main() -> None:
        store = MemoryStore()
        for made in MADE:
            await store.save_record(made.value.round, made.record)
        stands_at(StoredChain(RUN, store), 3)
        await store.save_record(2, MADE[1].record[:-1])
        damaged = StoredChain(RUN, store)
        stands_at(damaged, 1)
        assert damaged.record(3) is None
        await damaged.advance(MADE[1].record)
        stands_at(damaged, 2)

    asyncio.run(main())


def test_round_of_reads_the_round_number_of_a_record() -> None:
    assert [round_of(made.record) for made in MADE] == [1, 2, 3]
