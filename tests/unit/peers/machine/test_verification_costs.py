"""The traffic and the memory that `found`, `join` and `doctor` predict include the verification of means."""

import pytest

from peers.machine.needs import needs_of
from peers.machine.peer_role import PeerRole, RunPeers
from swarm.charter.manifest import Aggregation, Mean, SecureSum
from tests.governing import change_charter
from tests.simulation import make_charter, with_timed_rounds

PARAMETERS = 10**8


@pytest.mark.parametrize(
    ("aggregation", "upload_factor", "update_bytes"),
    [(Mean(), 1.10, 1.03 * PARAMETERS), (SecureSum(), 1.13, 2 * PARAMETERS)],
    ids=["plain", "secure"],
)
def test_four_members_upload_more_and_keep_one_update(
    aggregation: Aggregation, upload_factor: float, update_bytes: float
) -> None:
    charter = change_charter(make_charter(4, members=4, aggregation=aggregation), model={"parameters": PARAMETERS})

    before = needs_of(charter)
    after = needs_of(change_charter(charter, reduce={"verified": True}))

    assert after.round_bytes / before.round_bytes == pytest.approx(upload_factor, abs=0.005)
    assert after.memory_bytes - before.memory_bytes == pytest.approx(update_bytes, rel=0.01)


@pytest.mark.parametrize("is_voter", [False, True])
def test_a_pc_that_owns_no_chunks_pays_only_if_it_votes(is_voter: bool) -> None:
    charter = with_timed_rounds(make_charter(1))
    verified = change_charter(charter, reduce={"verified": True})
    run_peers = RunPeers(trainers=8, auxiliary=1, dialable=3)

    sent, received = PeerRole(charter=charter, run_peers=run_peers, is_dialable=False, is_voter=is_voter).round_bytes
    now_sent, now_received = PeerRole(
        charter=verified, run_peers=run_peers, is_dialable=False, is_voter=is_voter
    ).round_bytes

    assert now_sent == sent
    assert (now_received > received) == is_voter
