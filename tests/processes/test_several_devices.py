"""Peers whose trainers have several ranks, in the sandbox, in a run with an ordinary one."""

import os
import signal
from pathlib import Path

import msgspec
import pytest

from swarm import events
from tests.processes.commands import Peer, descendants, digests_by_round
from tests.processes.conftest import Fleet
from tests.processes.credentials import TRAINING, Credentials

TWO = ("--device", "cpu", "--devices", 2)


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    """Credentials of a run whose batches two devices can share."""
    training = msgspec.structs.replace(TRAINING, batch_size=2)
    return Credentials(tmp_path_factory.mktemp("papers"), training=training)


def rank_of(peer: Peer, number: int) -> int:
    """The process id of a rank of the trainer."""
    wanted = f"RANK={number}".encode()
    return next(
        pid for pid in descendants(peer.pid) if wanted in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    )


def test_several_ranks_act_as_one_peer_that_can_restart_after_one_is_killed(shared_fleet: Fleet) -> None:
    fleet = shared_fleet
    fleet.stand_ins = ("cy",)
    fleet.start("ada", *TWO, "--split", "parts")
    fleet.start("bo", *TWO, "--split", "whole")
    fleet.start("cy")
    three = [fleet[name] for name in ("ada", "bo", "cy")]
    everybody = {fleet.credentials.peers[name].peer_id for name in ("ada", "bo", "cy")}
    for peer in three:
        peer.wait_for(events.RoundCommitted, lambda event: event.round > 1 and everybody <= set(event.contributors))
    assert all(len(each) == 1 for each in digests_by_round(*three).values())
    for name, has in (("ada", "a part"), ("bo", "all")):
        (set_up, *_) = fleet[name].events_of(events.TrainerSetUp)
        assert f"each of 2 ranks with {has} of the model" in set_up.reason
        assert set_up.name.startswith("2 x ")

    os.kill(rank_of(fleet["ada"], 1), signal.SIGKILL)
    assert fleet["ada"].end() == 1
    assert "rank 1 of the trainer's 2 was killed (SIGKILL)" in fleet["ada"].stderr
    again = fleet.start("ada", *TWO, "--split", "parts")
    again.wait_for(events.RoundCommitted, lambda event: fleet.credentials.peers["ada"].peer_id in event.contributors)
    assert again.end(signal.SIGINT) == 0, again.stderr
