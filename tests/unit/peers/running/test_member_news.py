"""A peer's brief screen and `tapestry status` show that a member has replaced its key or withdrawn data."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter import epochs, files
from swarm.charter.key_change import KeyHistory
from swarm.charter.proposal import new_key_change
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.charter.withdrawal import Withdrawal
from swarm.storage.documents import DocumentStore
from swarm.storage.store import DiskStore
from tests.legacy_charters import legacy_charter
from tests.processes.commands import run_json
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.peers.running.recorded_screen import RecordedScreen
from tests.unit.peers.running.samples import NODE_STARTED
from tests.unit.peers.tools.lineage.withdrawn_run import sign_withdrawal

RUN = Run(replace(legacy_charter(3), needs="0.11"))


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """A state folder with a key change of m0 and a withdrawal of m1."""
    history = KeyHistory(RUN.charter.members[0])
    change = new_key_change(RUN.rules, history, MEMBER_KEYS[0], key=peer_identity(41), term=0)
    withdrawal = Withdrawal(id="ab" * 32, member="m1", kind="folder", first_round=1)

    files.write(tmp_path / "charter.toml", sign_charter(SignedCharter(charter=RUN.charter), MEMBER_KEYS[0]))
    (tmp_path / "lock").touch()
    (tmp_path / "governance").mkdir()
    (tmp_path / "governance/change.json").write_bytes(epochs.encode(change))
    (tmp_path / "governance/withdrawal.json").write_bytes(sign_withdrawal(RUN.id, withdrawal))
    return tmp_path


def start_node(screen: RecordedScreen, state: Path, member: str) -> None:
    """Show the events with which a node of this member starts, and reads the folder's documents."""
    screen.see(replace(NODE_STARTED, member=member))
    DocumentStore(RUN.rules, DiskStore(state, read_only=True), screen.see).load()


def test_a_brief_screen_announces_each_document_once(state: Path) -> None:
    screen = RecordedScreen(state, is_terminal=True)

    start_node(screen, state, "m2")
    start_node(screen, state, "m2")

    assert screen.printed.count("m0 has set its key") == 1
    assert screen.printed.count("m1 has withdrawn a folder") == 1
    assert "a thief has it" not in screen.printed


def test_the_member_whose_key_it_was_gets_an_alarm_and_no_advice_to_use_that_key(state: Path) -> None:
    screen = RecordedScreen(state, is_terminal=True)
    screen.screen.member_key = Path("stolen.key")

    start_node(screen, state, "m0")

    assert "a thief has it" in screen.printed
    assert "stolen.key" not in screen.screen.how_to_sign


def test_a_later_start_repeats_nothing_but_status_does(state: Path) -> None:
    screen = RecordedScreen(state, is_terminal=True)
    screen.screen.member_news.skip_stored(state)

    start_node(screen, state, "m0")

    key_change, withdrawal, _ = run_json("status", state)["peers"][0]["member_news"]
    assert "has set its key" not in screen.printed
    assert key_change.startswith("m0 has set its key")
    assert withdrawal.startswith("m1 has withdrawn a folder")
