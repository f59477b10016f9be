"""The traffic and the memory that `found`, `join` and `doctor` predict include the verification of means."""

import pytest

from peers.machine.needs import needs_of
from peers.machine.peer_role import PeerRole, RunPeers
from peers.machine.trainer_memory import TrainerSetup
from swarm.charter.manifest import Aggregation, Mean, SecureSum
from swarm.charter.sizes import part_bytes
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds

PARAMETERS = 10**8


@pytest.mark.parametrize(
    ("aggregation", "upload_factor"), [(Mean(), 1.10), (SecureSum(), 1.13)], ids=["plain", "secure"]
)
def test_four_members_upload_more(aggregation: Aggregation, upload_factor: float) -> None:
    charter = change_charter(legacy_charter(4, members=4, aggregation=aggregation), model={"parameters": PARAMETERS})

    before = needs_of(charter)
    after = needs_of(change_charter(charter, reduce={"verified": True}))

    assert after.round_bytes / before.round_bytes == pytest.approx(upload_factor, abs=0.005)


@pytest.mark.parametrize(("parameters", "memory_bytes"), [(10**6, 66e6), (10**8, 256e6), (10**9, 1.03e9)])
def test_a_server_has_room_for_the_inputs_of_a_whole_group_of_volunteers(parameters: int, memory_bytes: float) -> None:
    charter = change_charter(with_timed_rounds(legacy_charter(1)), model={"parameters": parameters})
    server = TrainerSetup(has_trainer=False)

    before = needs_of(charter, server)
    after = needs_of(change_charter(charter, reduce={"verified": True}), server)

    more_memory_bytes = after.memory_bytes - before.memory_bytes
    more_disk_bytes = after.disk_bytes - before.disk_bytes
    update_bytes = part_bytes(charter.reduce) * parameters
    assert more_memory_bytes == pytest.approx(memory_bytes, rel=0.01)
    assert more_memory_bytes + more_disk_bytes == pytest.approx(MAX_GROUP_PEERS * update_bytes)


@pytest.mark.parametrize("is_voter", [False, True])
def test_a_pc_that_owns_no_chunks_pays_only_if_it_votes(is_voter: bool) -> None:
    charter = with_timed_rounds(legacy_charter(1))
    verified = change_charter(charter, reduce={"verified": True})
    run_peers = RunPeers(trainers=8, auxiliary=1, dialable=3)

    sent, received = PeerRole(charter=charter, run_peers=run_peers, is_dialable=False, is_voter=is_voter).round_bytes
    now_sent, now_received = PeerRole(
        charter=verified, run_peers=run_peers, is_dialable=False, is_voter=is_voter
    ).round_bytes

    assert now_sent == sent
    assert (now_received > received) == is_voter
