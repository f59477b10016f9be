"""`tapestry export`, `sample` and `eval` beside the real processes of runs that `tapestry found` made."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.running.state_folders import state_folder_for
from swarm import events
from swarm.identity.key import Identity
from swarm.net.invite import decode
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from tests.command_line import tapestry
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, digests_by_round, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.unit.peers.tools.export.adopted_run import make_chat_model, tapestry_json


@pytest.fixture
def stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    with ExitStack() as ending:
        yield ending


def begin(stack: ExitStack, *more: str) -> str:
    """Founds a run and starts its bootstrap node; returns the invite."""
    model = make_chat_model(Path("loom"))
    tapestry("found", "run", "--name", "x", "--adopt", model, "--sequence-length", 32, "--batch-size", 1, *more)
    node = RunningCommand(
        "bootstrap", "--charter", "run/charter.toml", "--state", "node", "--listen", LOOPBACK, "--json"
    )
    stack.callback(node.kill)
    return wait_for_bootstrap(node)["invite"]


def train(stack: ExitStack, invite: str, state: Path, *more: object) -> Peer:
    data = write_labelled_text(Path("data").absolute(), "ada")
    peer = Peer(state, "--join", decode(invite).addresses[0], "--listen", LOOPBACK, "--data", data, *more)
    stack.callback(peer.kill)
    return peer


def test_anybody_can_export_the_model_of_an_open_run(stack: ExitStack, tmp_path: Path) -> None:
    invite = begin(stack, "--open")
    before = tapestry_json("export", invite, "--out", "before")
    assert before["round"] == 0
    assert not before["warnings"]
    for name in ("model.safetensors", "LICENSE", "tokenizer.json"):
        assert Path("before", name).read_bytes() == Path("loom", name).read_bytes()

    peer = train(stack, invite, tmp_path / "ada", "--jurisdiction", "DE")
    peer.wait_for_round(3)
    for name, source in (("by-invite", invite), ("by-folder", peer.state)):
        reached = peer.round
        made = tapestry_json("export", source, "--out", name)
        peer.wait_for_round(made["round"] + 1)
        assert made["round"] >= reached
        assert digests_by_round(peer)[made["round"]] == {made["state_digest"]}
    assert tapestry_json("sample", invite, "The river", "--max-tokens", 4)["tokens"]
    Path("held.txt").write_text(Path("data/text.txt").read_text()[:500])
    scores = tapestry_json("eval", invite, "--text", "held.txt")
    assert scores["loss"] < scores["round0"]["loss"]
    assert not peer.events_of(events.FrameRefused)
    assert not peer.events_of(events.PeerLost)

    assert peer.end(signal.SIGTERM) == 0, peer.stderr
    assert tapestry_json("eval", peer.state, "--text", "held.txt")["round0"] == scores["round0"]
    assert tapestry_json("export", invite, "--out", "at-rest")["round"] >= peer.round
    assert tapestry_json("export", invite, "--out", "late", "--round", 0)["state_digest"] == before["state_digest"]
    stack.close()
    assert "nobody answers" in tapestry("export", invite, "--out", "never", code=1)
    assert not list(tmp_path.glob("*never*"))


def test_a_members_run_needs_a_members_key_or_a_kept_passport(stack: ExitStack) -> None:
    invite = begin(stack)
    assert "give --identity" in tapestry("export", invite, "--out", "m", code=1)
    state = state_folder_for(decode(invite).run_id)
    state.mkdir(parents=True)
    me = Identity.load_or_make(state / "identity.key").peer_id
    assert f"{me} is none" in tapestry("export", invite, "--out", "m", "--identity", state / "identity.key", code=1)
    tapestry(
        *("passport", "issue", "--peer", me, "--charter", "run/charter.toml", "--identity", "run-founder.key"),
        *("--jurisdiction", "DE", state / PASSPORT_NAME),
    )
    peer = train(stack, invite, state, "--passport", state / PASSPORT_NAME, *STAND_IN_TRAINER)
    peer.wait_for_round(1)
    assert tapestry_json("export", invite, "--out", "by-key", "--identity", "run-founder.key")["round"] >= 1
    assert "is using its passport" in tapestry_json("export", invite, "--out", "beside")["warnings"][0]

    assert peer.end(signal.SIGTERM) == 0, peer.stderr
    entries = len(peer.ledger())
    assert not tapestry_json("export", invite, "--out", "by-passport", "--round", 0)["warnings"]
    assert len(peer.ledger()) > entries
    tapestry("audit", "verify", state)
