"""Tests who stays after a run's finish to give out the final model: servers and members' peers, in a terminal only."""

from dataclasses import replace
from pathlib import Path

import pytest

from peers.cli import peer
from peers.cli.bootstrap import server
from peers.running.checks import check_ready
from peers.running.ending import members_to_wait_for
from peers.running.options import PeerOptions
from tests.charters import consortium_charter, open_charter
from tests.command_line import tapestry
from tests.simulation import peer_identity
from tests.unit.peers.tools.lineage.state_folders import write_state_folder


@pytest.mark.parametrize(
    ("is_interactive", "flags", "stays"),
    [
        (True, (), True),
        (True, ("--no-stay",), False),
        (True, ("--json",), False),
        (False, (), False),
        (False, ("--stay",), True),
    ],
)
def test_server_stays_in_a_terminal_and_for_a_script_that_asks(
    monkeypatch: pytest.MonkeyPatch, is_interactive: bool, flags: tuple[str, ...], stays: bool
) -> None:
    settings: list[server._Settings] = []
    monkeypatch.setattr(server, "is_interactive", lambda: is_interactive)
    monkeypatch.setattr(server, "run_server", lambda given, _: settings.append(server._Settings(given)))

    tapestry("bootstrap", *flags)

    assert settings[0].stays == stays


def test_server_refuses_to_both_stay_and_exit() -> None:
    assert "contradict" in tapestry("bootstrap", "--stay", "--no-stay", code=2)


@pytest.mark.parametrize(("members", "absent"), [(3, []), (4, ["m3"])])
def test_peer_waits_for_members_that_missed_the_last_round(tmp_path: Path, members: int, absent: list[str]) -> None:
    write_state_folder(tmp_path / "state", rounds=2, charter=consortium_charter(3, members=members, elements=600))

    assert members_to_wait_for(tmp_path / "state", peer_identity(0).peer_id) == absent
    assert members_to_wait_for(tmp_path / "state", "a peer that has missed that round too") == []


def test_no_peer_waits_where_the_server_keeps_the_model(tmp_path: Path) -> None:
    write_state_folder(tmp_path / "state", rounds=1, charter=open_charter(3, elements=600))

    assert members_to_wait_for(tmp_path / "state", peer_identity(0).peer_id) == []


def test_peer_does_not_stay_if_a_program_may_wait_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer, "is_interactive", lambda: True)
    assert peer._may_stay(PeerOptions())
    assert not peer._may_stay(PeerOptions(as_json=True))
    assert not peer._may_stay(PeerOptions(max_rounds=8))

    monkeypatch.setattr(peer, "is_interactive", lambda: False)
    assert not peer._may_stay(PeerOptions())


def test_staying_peer_drops_its_training_options_and_keeps_its_limits(tmp_path: Path) -> None:
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(0).peer_id}"
    limits = PeerOptions(join=[address], state=tmp_path / "state", upload_limit=5, checkpoints=9, archive=True)
    training = replace(limits, data=tmp_path, device="cpu", threads=4, machine="shared", exam=[tmp_path / "exam"])

    staying = peer._options_for_staying(training)

    assert staying == replace(limits, no_trainer=True, stay=True, yes=True)
    assert check_ready(staying) == []
