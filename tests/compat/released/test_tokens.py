"""Counting the tokens that a run has trained on, from the commit records of released runs."""

from msgspec.structs import replace

from swarm.charter.manifest import Training
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from swarm.storage.tokens import TokensOnRecord
from tests.compat.released.stored import StoredRelease


def test_newcomer_counts_the_same_tokens_as_a_peer_that_followed_every_round(stored: StoredRelease) -> None:
    store = DiskStore(stored.folder / "state1")
    charter = stored.run.charter
    read = list[int]()
    rounds = [Archive(stored.run, store).committed(number) for number in range(1, max(stored.committed("state1")) + 1)]
    along = TokensOnRecord(charter, lambda number: read.append(number) or store.load_record(number))
    totals = [0]
    updates = 0
    for number, decided in enumerate(rounds, 1):
        given = [
            participant.tokens
            for participant in decided.roster.participants
            if participant.contributes and not decided.value.is_rejected
        ]
        totals.append(totals[-1] + sum(given))
        updates += len(given)
        newcomer = TokensOnRecord(charter, store.load_record)
        assert along.at(number, decided.digest) == newcomer.at(number, decided.digest) == totals[-1]
    assert totals[-1] > 0 and len(read) == len(rounds), "each record is read once"
    assert along.at(1, rounds[0].digest) == totals[1], "after a rollback"
    one_token = TokensOnRecord(
        replace(charter, training=Training(inner_steps=1, batch_size=1, sequence_length=1)), store.load_record
    )
    assert one_token.at(len(rounds), rounds[-1].digest) == 16 * updates, "claims are capped"
