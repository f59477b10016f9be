"""Tests that a secure run of an earlier release begins to count members instead of peers by amendment."""

import pytest

from peers.cli.run.set_ import SetOptions
from swarm.chain.records import Decided
from tests.charters import founded_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.consortium import Consortium
from tests.simulated.swarm_helpers import in_virtual_time

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

FURTHER_PEERS = (4, 8)
"""The numbers of peers that belong to the first of four members."""


def share_of_first_member(decided: Decided) -> float:
    roster = decided.roster
    own_weight = sum(roster.weights[index] for index in decided.counted if roster.participants[index].member == "a")
    return own_weight / sum(roster.weights[index] for index in decided.counted)


@in_virtual_time
async def test_member_with_three_peers_counts_once_after_the_amendment() -> None:
    charter = change_charter(founded_charter("secure"), aggregation={"peers_per_member": 0})
    run = Consortium(shrink_charter(charter, chunks=1))
    for number in (0, 1, 2, 3, *FURTHER_PEERS):
        await run.start(number)
    await run.until_round(3)
    before = run.decided(0, 3)

    await run.amend(SetOptions(counts_members=True), signers=[0, 1, 2])
    run.kill(FURTHER_PEERS[0])
    await run.start(FURTHER_PEERS[0])
    last_round = run.committed(0) + 4
    await run.until_round(last_round)
    after = run.decided(0, last_round)

    assert len(before.counted) == len(after.counted) == 6
    assert share_of_first_member(before) > 1 / 4
    assert share_of_first_member(after) == 1 / 4
    run.check()
    await run.finish()
