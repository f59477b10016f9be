"""Tests sandboxed trainers that have several ranks, one for each device, in a run with an ordinary peer."""

import os
import signal
from pathlib import Path

import msgspec
import pytest

from swarm import events
from tests.processes.commands import Peer, assert_same_states, descendants
from tests.processes.conftest import Fleet
from tests.processes.credentials import TRAINING, Credentials

TWO_RANKS = ("--device", "cpu", "--devices", 2)


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    """Credentials of a run whose batches two devices can share."""
    training = msgspec.structs.replace(TRAINING, batch_size=2)
    return Credentials(tmp_path_factory.mktemp("credentials"), training=training, genesis=("ada", "bo"))


def pid_of_rank(peer: Peer, rank: int) -> int:
    for pid in descendants(peer.pid):
        environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        if f"RANK={rank}".encode() in environment:
            return pid
    raise AssertionError(f"the trainer has no rank {rank}")


def start_two_ranks(fleet: Fleet, *, split: str, share: str) -> Peer:
    """Start ada, and check that she trains together with bo while each rank holds `share` of the model."""
    ada = fleet.start("ada", *TWO_RANKS, "--split", split)
    peer_ids = [fleet.credentials.peers[name].peer_id for name in ("ada", "bo")]

    shared_round = ada.wait_for_updates_of(peer_ids, after_round=1).round
    fleet["bo"].wait_for_round(shared_round)

    assert_same_states(ada, fleet["bo"])
    set_up = ada.events_of(events.TrainerSetUp)[0]
    assert f"each of 2 ranks with {share} of the model" in set_up.reason
    assert set_up.name.startswith("2 x ")
    return ada


def test_several_ranks_act_as_one_peer_that_can_restart_after_one_is_killed(shared_fleet: Fleet) -> None:
    shared_fleet.stand_ins = ("bo",)
    shared_fleet.start("bo")
    ada = start_two_ranks(shared_fleet, split="whole", share="all")

    # Losing one rank ends the whole peer, which says why and can be started again.
    os.kill(pid_of_rank(ada, 1), signal.SIGKILL)
    assert ada.end() == 1
    assert "rank 1 of the trainer's 2 was killed (SIGKILL)" in ada.stderr

    restarted = start_two_ranks(shared_fleet, split="parts", share="a part")
    assert restarted.end(signal.SIGINT) == 0, restarted.stderr
