"""Seeded changes to the file governance/log and to signed heads never crash a node, or give it another log."""

import asyncio
from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import replace

from swarm.errors import StateError
from swarm.net import wire
from swarm.storage.document_files import decode_log
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from tests.long import example_count
from tests.simulation import peer_identity
from tests.unit.charter.key_changes import WITH_LOG
from tests.unit.storage.certified_log import CERTIFICATE, LOG, certified_store

CASES = example_count(1_500)


def mutate(data: bytes, rng: Random) -> bytes:
    """Return the data with one bit flipped, or with a few bytes replaced, inserted or removed."""
    # The ends have most of the structure.
    start = rng.choice([rng.randrange(len(data)), rng.randrange(32), len(data) - 1 - rng.randrange(32)])
    if rng.random() < 0.5:
        return data[:start] + bytes([data[start] ^ 1 << rng.randrange(8)]) + data[start + 1 :]
    return data[:start] + rng.randbytes(rng.randrange(4)) + data[start + rng.randrange(4) :]


def test_a_changed_log_file_is_refused_or_has_all_its_entries() -> None:
    store = MemoryStore()
    asyncio.run(certified_store(store).save_log())
    intact = store.load_log()
    assert intact is not None
    rng = Random(0)

    logs = set()
    for _ in range(CASES):
        asyncio.run(store.save_log(mutate(intact, rng)))
        documents = DocumentStore(WITH_LOG, store)
        with suppress(StateError):
            documents.load()
            logs.add(documents.log.rules.in_force)

    assert logs == {LOG.rules.in_force}


@pytest.mark.parametrize(
    "data",
    [b"\x81\xa1x" + b"\x91" * 100_000, b"\x81\xa8requests\x91\xa1\xff", b"\x81\xa9documents\xdd\xff\xff\xff\xff"],
    ids=["deeply nested", "not UTF-8", "a huge length"],
)
def test_a_malformed_log_file_is_reported_as_damaged(data: bytes) -> None:
    with pytest.raises(StateError, match="damaged"):
        decode_log(data)


def test_a_changed_head_does_not_count() -> None:
    first, second = CERTIFICATE
    rng = Random(0)
    for _ in range(CASES):
        field = rng.choice(["payload", "signature"])
        changed = replace(second, **{field: mutate(getattr(second, field), rng)})
        documents = DocumentStore(WITH_LOG)

        documents.take(LOG.documents, [first, changed])

        assert bool(documents.log.documents) == (changed == second)


def test_a_peer_that_signs_a_head_with_a_changed_passport_does_not_count() -> None:
    first, second = CERTIFICATE
    head = wire.unseal(second, wire.LogHead)
    rng = Random(0)
    for _ in range(CASES):
        changed = replace(head, passport=mutate(head.passport, rng))
        documents = DocumentStore(WITH_LOG)

        documents.take(LOG.documents, [first, wire.seal(peer_identity(2), changed)])

        assert bool(documents.log.documents) == (changed == head)
