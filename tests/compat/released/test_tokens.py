"""Tests counting the tokens that a run has trained on, from the commit records that earlier releases wrote.

Each contributor to a round claims a number of tokens, and `TokensOnRecord.at` adds the claims up to a given round.
"""

from unittest.mock import Mock

from msgspec.structs import replace

from swarm.charter.manifest import Training
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from swarm.storage.tokens import TokensOnRecord
from tests.compat.released.stored import StoredRelease

MAX_CLAIM_FACTOR = 16
"""A claim counts for at most this many times the tokens that the charter plans for a round."""


class StoredRounds:
    """The digests and the counted claims of a release's rounds, by round."""

    def __init__(self, stored: StoredRelease) -> None:
        self.store = DiskStore(stored.folder / "state1")
        self.last = max(stored.committed("state1"))
        self.digests: dict[int, bytes] = {}
        self.claims: dict[int, list[int]] = {}

        archive = Archive(stored.run, self.store)
        for number in range(1, self.last + 1):
            decision = archive.committed(number)
            contributors = [participant for participant in decision.roster.participants if participant.contributes]
            self.digests[number] = decision.digest
            self.claims[number] = [] if decision.value.is_rejected else [peer.tokens for peer in contributors]


def test_newcomer_counts_the_same_tokens_as_a_peer_that_followed_every_round(stored: StoredRelease) -> None:
    rounds = StoredRounds(stored)
    load_record = Mock(wraps=rounds.store.load_record)
    follower = TokensOnRecord(stored.run.charter, load_record)

    expected_total = 0
    for number, digest in rounds.digests.items():
        expected_total += sum(rounds.claims[number])
        newcomer = TokensOnRecord(stored.run.charter, rounds.store.load_record)
        assert follower.at(number, digest) == expected_total
        assert newcomer.at(number, digest) == expected_total
    assert expected_total > 0
    assert load_record.call_count == rounds.last, "the follower reads each record only once"

    # After a rollback, the follower's count goes back too.
    assert follower.at(1, rounds.digests[1]) == sum(rounds.claims[1])


def test_claims_far_above_the_plan_are_capped(stored: StoredRelease) -> None:
    rounds = StoredRounds(stored)
    one_token_a_round = Training(inner_steps=1, batch_size=1, sequence_length=1)
    counter = TokensOnRecord(replace(stored.run.charter, training=one_token_a_round), rounds.store.load_record)

    total = counter.at(rounds.last, rounds.digests[rounds.last])

    number_of_claims = sum(len(claims) for claims in rounds.claims.values())
    assert total == MAX_CLAIM_FACTOR * number_of_claims
