"""`tapestry join INVITE` continues the peer that a member has enrolled, and `status` tells how its run has ended."""

from pathlib import Path

import pytest

from peers.cli.returning import as_returning_member, with_member_folder
from peers.running import state_folders
from peers.running.ending import ending_of, read_ending, save_ending
from peers.running.options import PeerOptions
from swarm import events
from swarm.charter import passport as passports
from swarm.errors import UsageError
from swarm.net.invite import Invite, encode
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.node.discovery.sample_announcements import RUN, address_of
from tests.unit.peers.cli.invoking import run_for_json

INVITE = encode(Invite(RUN.id, (str(address_of(1)),)))


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def enrol(member: int) -> Path:
    """Create the default state folder that a member's invitation leads to."""
    folder = state_folders.state_folder_for(f"{member:064x}"[::-1])
    state_folders.lock(folder).close()
    peer = peer_identity(member).peer_id
    passport = passports.issue(MEMBER_KEYS[member], RUN.charter, peer, "DE", CREATED_S + 99, CREATED_S)
    (folder / "passport").write_bytes(passports.encode(passport))
    (folder / state_folders.INVITED_TO_NAME).touch()
    return folder


def test_invite_leads_to_the_members_folder() -> None:
    folder = enrol(0)

    assert with_member_folder(PeerOptions(invite=INVITE)).folder == folder


def test_other_runs_and_other_peers_keep_their_own_folders(tmp_path: Path) -> None:
    folder = enrol(0)
    other_run = encode(Invite("c" * 64, (str(address_of(1)),)))

    assert with_member_folder(PeerOptions(invite=other_run)).folder != folder
    assert with_member_folder(PeerOptions(invite=INVITE, state=tmp_path)).folder == tmp_path
    assert as_returning_member(PeerOptions(invite=INVITE, state=tmp_path)) is None
    assert with_member_folder(PeerOptions(invite=INVITE, identity=tmp_path / "key")).folder != folder


def test_peer_with_a_key_file_of_its_own_finds_its_folder(tmp_path: Path) -> None:
    folder = enrol(0)
    peer_identity(0).save(tmp_path / "peer.key")
    typed = PeerOptions(invite=INVITE, identity=tmp_path / "peer.key")

    assert with_member_folder(typed).folder == folder


def test_two_members_on_one_machine_must_choose() -> None:
    folders = [enrol(0), enrol(1)]

    with pytest.raises(UsageError, match="several members") as refusal:
        with_member_folder(PeerOptions(invite=INVITE))

    assert all(f"--state {folder}" in str(refusal.value) for folder in folders)


def test_status_tells_of_a_missed_finish_until_the_peer_has_gone_on() -> None:
    folder = enrol(0)
    missed = events.RunEnded(round=0, is_final=False, reason="", missed_round=9, finished_members=("paris",))
    ending = ending_of(missed, stay_command="")
    assert ending is not None
    save_ending(folder, ending)

    (peer,) = run_for_json("status", "--state", folder)["peers"]
    assert peer["finished"] == {"round": 9, "has_final_model": False}
    assert "paris" in ending.advice

    (folder / "records").mkdir()
    (folder / "records/1").touch()
    assert read_ending(folder) is None


def test_leaving_a_run_is_no_finish() -> None:
    left = events.RunEnded(round=3, is_final=False, reason="paris has left the run")

    assert ending_of(left, stay_command="") is None
