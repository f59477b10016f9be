"""Tests `tapestry export`, `sample` and `eval` on runs whose server and peers are real processes."""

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
from tests.processes.commands import STAND_IN_TRAINER, Peer, digests_after_round, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.slow_steps import SlowSteps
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


def start_run(cleanup: ExitStack, *options: str) -> str:
    """Found a run that adopts a small chat model, start its server, and return the invite."""
    make_chat_model(ADOPTED_MODEL)
    training = ("--sequence-length=32", "--batch-size=1", "--keep-training")
    tapestry("found", "run", "--name", "x", "--adopt", ADOPTED_MODEL, *training, *options)
    server = start_bootstrap(cleanup, Path("server"), CHARTER, "--json")
    return wait_for_bootstrap(server)["invite"]


def start_trainer(cleanup: ExitStack, invite: str, state: Path, *options: object) -> Peer:
    """Start a peer that trains on made-up text in the folder `data`."""
    data = write_labelled_text(Path("data").absolute(), "ada")
    return start_peer(cleanup, state, "--join", decode(invite).addresses[0], "--data", data, *options)


def test_anybody_can_export_the_model_of_an_open_run(slow_steps: SlowSteps, cleanup: ExitStack, tmp_path: Path) -> None:
    invite = start_run(cleanup, "--open")

    # Before anybody has trained, the export is the adopted model.
    untrained = run_json("export", invite, "--out", "untrained")
    assert untrained["round"] == 0
    assert not untrained["warnings"]
    for name in ("model.safetensors", "LICENSE", "tokenizer.json"):
        assert Path("untrained", name).read_bytes() == (ADOPTED_MODEL / name).read_bytes()

    # While a peer trains, the invite and its state folder both give a current, committed state.
    peer = start_trainer(cleanup, invite, tmp_path / "ada", "--jurisdiction", "DE")
    with slow_steps.full_speed():
        peer.wait_for_round(peer.wait_for(events.FirstCounted).round + 2)
    for out, source in (("by-invite", invite), ("by-folder", peer.state)):
        round_before_export = peer.round
        exported = run_json("export", source, "--out", out)
        peer.wait_for_round(exported["round"] + 1)
        assert exported["round"] >= round_before_export
        assert digests_after_round(exported["round"], peer) == {exported["state_digest"]}

    # `sample` and `eval` take the invite too, and none of this disturbs the peer.
    assert run_json("sample", invite, "The river", "--max-tokens", 4)["tokens"]
    Path("excerpt.txt").write_text(Path("data/text.txt").read_text()[:500])
    scores = run_json("eval", invite, "--text", "excerpt.txt")
    assert scores["loss"] < scores["round0"]["loss"]
    assert not peer.events_of(events.FrameRefused)
    assert not peer.events_of(events.PeerLost)

    # After the peer has left, the latest round and round 0 are both still available.
    assert peer.end(signal.SIGTERM) == 0, peer.stderr
    assert run_json("eval", peer.state, "--text", "excerpt.txt")["round0"] == scores["round0"]
    assert run_json("export", invite, "--out", "latest")["round"] >= peer.round
    assert run_json("export", invite, "--out", "round-0", "--round", 0)["state_digest"] == untrained["state_digest"]

    # Without the server, the export fails and leaves no folder behind.
    cleanup.close()
    assert "nobody answers" in tapestry("export", invite, "--out", "never", code=1)
    assert not list(tmp_path.glob("*never*"))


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
