"""Tests a small version of the lab suite `age`'s chain, with committees, compact entries and signed joins."""

import pytest

from swarm.chain.position import ChainPosition, check_batch, walk_stored_chain
from tests.lab.age.chain import ALWAYS_ON, PEERS, OldRun


@pytest.mark.parametrize("keeps_joins", [False, True])
def test_certificates_give_the_voters_that_full_verification_gives(keeps_joins: bool) -> None:
    old = OldRun()
    records = list(old.records([5], keeps_joins=keeps_joins))
    verified = list(walk_stored_chain(old.run, dict(enumerate(records, 1)).get))
    assert len(verified) == len(records)
    for count, (position, decided) in enumerate(verified, 1):
        assert check_batch(old.run, ChainPosition.genesis(old.run), records[:count]) == (position, ())
        assert len(decided.roster.participants) == PEERS
        assert len(position.voter_set.voters) == ALWAYS_ON
        assert len(decided.roster.signed.participants) == (PEERS if keeps_joins else ALWAYS_ON)
