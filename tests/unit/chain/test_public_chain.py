"""Tests that the quick check of many records agrees with verifying each in full, on the chain of a public run.

The chain is a short version of the one in the lab suite `age`. Of its `PEERS` participants, `ALWAYS_ON` form the voting
committee. Only these have signed joins in a roster, unless `keeps_joins` is set.
"""

import pytest

from swarm.chain.position import ChainPosition, check_batch, walk_stored_chain
from tests.lab.age.chain import ALWAYS_ON, PEERS, OldRun


@pytest.mark.parametrize("keeps_joins", [False, True])
def test_quick_check_gives_the_voters_that_full_verification_gives(keeps_joins: bool) -> None:
    public_run = OldRun()
    run = public_run.run
    records = list(public_run.records(stops=[5], keeps_joins=keeps_joins))
    record_by_round = dict(enumerate(records, start=1))

    verified = list(walk_stored_chain(run, record_by_round.get))

    assert len(verified) == len(records)
    for round_number, (position, decided) in enumerate(verified, start=1):
        quick_position, documents = check_batch(run, ChainPosition.genesis(run), records[:round_number])
        assert quick_position == position
        assert documents == ()
        assert len(position.voter_set.voters) == ALWAYS_ON
        assert len(decided.roster.participants) == PEERS
        assert len(decided.roster.signed.participants) == (PEERS if keeps_joins else ALWAYS_ON)
