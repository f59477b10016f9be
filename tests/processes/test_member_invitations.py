"""`found --member`, `bootstrap` and `join INVITATION` in scripts, and with the mistakes that people make."""

import json
import re
import runpy
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from safetensors.torch import load_file, save_model

from swarm import events
from tests.long import LAB
from tests.processes.commands import Peer, run_in_process, run_json, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL
from tests.processes.member_texts import COUNTRIES, write_member_text
from tests.processes.vision_example import VISION

Start = Callable[..., Peer]
FOUND = ("found", "run", "--name=r", "--config=model.json", "--sequence-length=32", "--inner-steps=2")
MEMBERS = [f"--member={name}={country}" for name, country in COUNTRIES.items()]
NODE = ("server", "bootstrap", "--charter=run/charter.toml", "--json")


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    def start(name: str, command: str, *words: object) -> Peer:
        peer = Peer(tmp_path / name, *words, "--listen", LOOPBACK, subcommand=command)
        stack.callback(peer.kill)
        return peer

    monkeypatch.chdir(tmp_path)
    Path("model.json").write_text(json.dumps(TINY_MODEL))
    with ExitStack() as stack:
        yield start


def shows(peer: Peer, text: str) -> None:
    wait_for(text, lambda: text in peer.stdout + peer.stderr or not peer.is_running)
    assert text in peer.stdout + peer.stderr, peer.stderr


def test_nothing_is_signed_unseen_and_each_side_is_told_what_to_do(start: Start) -> None:
    def refusal(*words: object) -> str:
        result = run_in_process("join", invitations["madrid"], *words)
        assert result.returncode
        return result.stderr

    run_json(*FOUND, *MEMBERS, "--member=rome=Italy", "--secure", "--epsilon=8")
    invitations = wait_for_bootstrap(node := start(*NODE))["invitations"]
    berlin, paris = (start(name, "join", invitations[name], "--no-trainer", "--yes") for name in ("berlin", "paris"))
    assert "is in France. It was not used" in refusal("--state=wrong", "--data", write_member_text("paris"))
    for each in (node, berlin, paris):
        shows(each, "not here yet: madrid, rome")
    node.kill()
    shows(berlin, "until the bootstrap node answers again")
    node = start(*NODE, "--without=rome")
    assert wait_for_bootstrap(node)["invitations"].items() < invitations.items()

    madrid = ("--state=madrid", "--data", write_member_text("madrid"))
    Path(madrid[-1], "report.odt").write_bytes(b"left out")
    unsigned = refusal(*madrid)
    (fingerprint,) = re.findall(r"(?s)report\.odt.*fingerprint (\S{49}).*nothing is signed yet", unsigned)
    assert "signs nothing" in refusal(*madrid, "--fingerprint", "0" * 40, "--yes")
    assert "has been used with another key" in refusal("--state=second")
    shows(node, "not signed yet: madrid\n")
    shows(berlin, f"fingerprint {fingerprint}")
    shows(berlin, "without comparing")
    assert "needs the built-in trainer" in refusal(*madrid, "--trainer=true")

    last = start("madrid", "join", invitations["madrid"], *madrid, "--fingerprint", fingerprint.upper())
    shows(last, "as the charter demands: epsilon 8 for each sequence")
    shows(last, "Public: your IP address")
    assert (last.stdout + last.stderr).count("report.odt") == 1
    last.kill()
    shows(berlin, "members without a running peer: madrid")
    assert run_json("charter", "verify", "run/charter.toml")["run_id"].startswith(fingerprint.replace("-", ""))
    assert node.end(signal.SIGINT) == 0
    assert json.loads(node.stdout)["draft"]


@LAB
def test_one_option_makes_every_member_train_privately(start: Start) -> None:
    run_json(*FOUND, *MEMBERS, "--secure", "--epsilon=6", "--rounds=20")
    invitations = wait_for_bootstrap(start(*NODE))["invitations"]
    peers = [
        start(name, "join", invitations[name], "--data", write_member_text(name), "--yes", "--max-rounds=2")
        for name in COUNTRIES
    ]
    for peer in peers:
        assert peer.end() == 0, peer.stderr
        spent = peer.events_of(events.PrivacySpent)[-1]
        assert 0 < spent.epsilon < spent.budget == 6
        assert {len(each.trained) for each in peer.events_of(events.RoundCommitted)} == {3}
        run_json("audit", "verify", peer.state)


@LAB
@pytest.mark.parametrize("rule", ["--secure --inner-steps=30", "--region=eu=DE,FR,ES --round-seconds=1"])
def test_members_train_a_vision_net_of_their_own(start: Start, rule: str) -> None:
    example = runpy.run_path(VISION)
    peers = list[Peer]()
    save_model(model := example["make_model"](), "net.safetensors")
    run_json("found", "run", "--name=r", "--adopt=net.safetensors", "--inner-lr=0.01", *MEMBERS, *rule.split())
    for name, invitation in wait_for_bootstrap(start(*NODE))["invitations"].items():
        (folder := Path(f"{name}-images")).mkdir()
        (folder / "scan.png").write_bytes(b"\x89PNG")
        argv = (invitation, "--data", folder, f"--trainer={sys.executable} {VISION}", "--yes", "--max-rounds=15")
        refusal = run_in_process("join", *argv, "--state", name).stderr
        (folder / "policy.toml").write_text(refusal[refusal.index("version =") : refusal.index("tapestry: ")])
        peers.append(start(name, "join", *argv))
    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert 3 in {len(each.trained) for each in peer.events_of(events.RoundCommitted)}
        run_json("audit", "verify", peer.state)
    run_json("export", peers[0].state, "--out=model")
    model.load_state_dict(exported := load_file("model/model.safetensors"))
    for held in (load_file(peer.state / "trainer/trained.safetensors") for peer in peers):
        assert all(each.equal(held[name]) for name, each in exported.items() if each.is_floating_point())
    assert example["accuracy"](model) > 0.95
