"""The votes of a run, the faults that they tolerate, and the line that explains this to members."""

from typing import Any

import pytest

from swarm.charter.faults import FaultTolerance, describe_faults, fault_tolerance, max_faults
from swarm.charter.manifest import Charter, SecureSum
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import peer_identity


def verified_charter(members: int, faults: int, witnesses: int = 0, **tables: Any) -> Charter:
    witness_ids = tuple(peer_identity(100 + number).peer_id for number in range(witnesses))
    charter = legacy_charter(members, members=members, witnesses=witness_ids)
    charter = change_charter(charter, quorum={"faults": faults}, reduce={"verified": True})
    return change_charter(charter, **tables)


@pytest.mark.parametrize(
    ("charter", "expected"),
    [
        pytest.param(verified_charter(4, 1), FaultTolerance(4, 1), id="members"),
        pytest.param(verified_charter(3, 1, witnesses=1), FaultTolerance(4, 1), id="a witness"),
        pytest.param(verified_charter(3, 1, admission={"kind": "mixed"}), FaultTolerance(4, 1), id="volunteers"),
        pytest.param(
            verified_charter(3, 1, admission={"kind": "mixed", "volunteers": "train"}),
            FaultTolerance(3, 0),
            id="volunteers without a vote",
        ),
        pytest.param(verified_charter(3, 1), FaultTolerance(3, 0), id="too few are left"),
        pytest.param(verified_charter(1, 1, witnesses=3), FaultTolerance(1, 0), id="a lone member's witnesses"),
    ],
)
def test_votes_limit_the_faults(charter: Charter, expected: FaultTolerance) -> None:
    assert fault_tolerance(charter) == expected


def test_any_two_quorums_share_an_honest_vote_and_the_honest_votes_are_a_quorum() -> None:
    for votes in range(1, 50):
        for faults in range(max_faults(votes) + 1):
            quorum = FaultTolerance(votes, faults).quorum

            assert 2 * quorum - votes > faults
            assert votes - faults >= quorum


@pytest.mark.parametrize(
    ("charter", "text"),
    [
        (verified_charter(4, 1), "needs 3 of 4 votes, so 1 may lie or be offline, and the run neither forks nor stops"),
        (verified_charter(7, 1), "needs 5 of 7 votes, so 2 may fail, 1 of them by lying"),
        (verified_charter(4, 1, admission={"kind": "mixed"}), "also votes as a volunteer can stop the run, or fork"),
        (verified_charter(7, 2, admission={"kind": "mixed"}), "also votes as a volunteer counts twice"),
        (verified_charter(4, 1, admission={"kind": "mixed", "volunteers": "train"}), "neither forks nor stops"),
        (verified_charter(4, 1, aggregation=SecureSum()), "a liar can still spoil the sums"),
        (verified_charter(4, 1, aggregation=SecureSum(group_size=16)), "but neither stop nor inflate them"),
        (verified_charter(7, 2, aggregation=SecureSum(group_size=16)), "several can stop them"),
        (verified_charter(3, 0), "2 of 3 votes; one dishonest member can stop the run, or fork or forge it until"),
        (verified_charter(3, 0, aggregation=SecureSum()), "needs 2 of 3 votes and 3 updates; one dishonest member"),
        (legacy_charter(4, members=4), "one dishonest member can stop, fork or forge the run"),
        (verified_charter(1, 0, quorum={"kind": "committee"}), "one dishonest voter can stop the run"),
    ],
)
def test_the_summary_says_what_a_round_needs_and_what_a_liar_can_do(charter: Charter, text: str) -> None:
    assert text in describe_faults(charter)
