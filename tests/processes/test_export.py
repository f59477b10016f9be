"""Tests `tapestry export` on a members' run of real processes. test_first_run.py exports from a public run."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.running.state_folders import state_folder_for
from swarm import events
from swarm.charter import files
from swarm.charter.withdrawal import Withdrawal
from swarm.identity.key import Identity
from swarm.net.invite import decode
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.storage.disk import replace_file
from tests.command_line import tapestry
from tests.processes.charters import issue_passport
from tests.processes.commands import STAND_IN_TRAINER, Peer, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer
from tests.unit.peers.tools.export.adopted_run import make_chat_model
from tests.unit.peers.tools.lineage.withdrawn_run import sign_withdrawal

ADOPTED_MODEL = Path("loom")
CHARTER = "run/charter.toml"
FOUNDER_KEY = "run-founder.key"


@pytest.fixture(autouse=True)
def temporary_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the current folder and the default state folders inside the test's own folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))


def start_run(cleanup: ExitStack) -> str:
    """Found a run that adopts a small chat model, start its server, and return the invite."""
    make_chat_model(ADOPTED_MODEL)
    training = ("--sequence-length=32", "--batch-size=1", "--keep-training")
    tapestry("found", "run", "--name", "x", "--adopt", ADOPTED_MODEL, *training)
    server = start_bootstrap(cleanup, Path("server"), CHARTER, "--json")
    return wait_for_bootstrap(server)["invite"]


def start_trainer(cleanup: ExitStack, invite: str, state: Path, *options: object) -> Peer:
    """Start a peer that trains on made-up text in the folder `data`."""
    data = write_labelled_text(Path("data").absolute(), "ada")
    return start_peer(cleanup, state, "--join", decode(invite).addresses[0], "--data", data, *options)


def test_a_members_run_needs_a_members_key_or_a_kept_passport(cleanup: ExitStack) -> None:
    invite = start_run(cleanup)

    # The export is refused without a key, and with a key that is not a member's.
    assert "give --identity" in tapestry("export", invite, "--out", "refused", code=1)
    state = state_folder_for(decode(invite).run_id)
    state.mkdir(parents=True)
    peer_key = state / "identity.key"
    peer_id = Identity.load_or_make(peer_key).peer_id
    assert f"{peer_id} is none" in tapestry("export", invite, "--out", "refused", "--identity", peer_key, code=1)

    # The founder is a member, so its key works.
    passport = state / PASSPORT_NAME
    issue_passport(passport, charter=CHARTER, member_key=FOUNDER_KEY, peer_id=peer_id, country="DE")
    peer = start_trainer(cleanup, invite, state, "--passport", passport, *STAND_IN_TRAINER)
    peer.wait_for_round(1)
    assert run_json("export", invite, "--out", "by-key", "--identity", FOUNDER_KEY)["round"] >= 1

    # Once the founder has withdrawn data, the run shows that export to be affected, and a new one shows it by itself.
    member = files.read(Path(CHARTER)).charter.members[0].name
    withdrawal = Withdrawal(id="ab" * 32, member=member, kind="dataset", first_round=1)
    document = sign_withdrawal(decode(invite).run_id, withdrawal, Identity.load(Path(FOUNDER_KEY)))
    replace_file(state / "governance" / "withdrawal.json", [document])
    peer.wait_for(events.DocumentTaken)
    by_invite = ("--invite", invite, "--identity", FOUNDER_KEY)
    assert "is affected" in tapestry("lineage", "verify", "by-key", *by_invite, code=1)
    assert run_json("export", invite, "--out", "affected", "--identity", FOUNDER_KEY, "--dtype", "float32")["affected"]
    assert "is affected" in tapestry("lineage", "verify", "affected", code=1)

    # Without a key, the command finds the run's default state folder, and warns while the peer is running.
    assert "is using its passport" in run_json("export", invite, "--out", "beside")["warnings"][0]

    # Once the peer has stopped, the export uses its passport, and records what it sends in the peer's ledger.
    assert peer.end(signal.SIGTERM) == 0, peer.stderr
    entries_before = len(peer.ledger())
    assert not run_json("export", invite, "--out", "by-passport", "--round", 0)["warnings"]
    assert len(peer.ledger()) > entries_before
    tapestry("audit", "verify", state)
