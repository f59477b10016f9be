"""Tests founding a consortium with `found --member`, `bootstrap` and `join INVITATION`, including users' mistakes.

The server holds a draft of the charter, and prints a personal invitation for each member. Once all members have come,
each sees the charter's fingerprint and signs. The run begins when all have signed.
"""

import json
import re
import runpy
import signal
import sys
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest
import tomli_w
from safetensors.torch import load_file, save_model

from peers.data.policy_help import suggested_policy
from swarm import events
from swarm.charter import files
from swarm.sovereignty.ledger import read_totals
from swarm.sovereignty.permit import Kind
from tests.long import LAB
from tests.processes.charters import write_model_config
from tests.processes.commands import Peer, arguments_of, run_in_process, run_json, wait_for, wait_for_bootstrap
from tests.processes.credentials import TINY_MODEL
from tests.processes.examples import VISION_EXAMPLE
from tests.processes.member_texts import COUNTRIES, write_member_text
from tests.processes.starting import start_bootstrap, start_join

pytestmark = pytest.mark.usefixtures("in_tmp_path")

THREE_MEMBERS = [f"--member={name}={country}" for name, country in COUNTRIES.items()]


def found_tiny_run(*options: str) -> None:
    """Draft the charter of a tiny Llama for berlin, paris and madrid, with secure sums."""
    training = ("--config", write_model_config(Path()), "--sequence-length=32", "--inner-steps=2")
    run_json("found", "run", "--name=r", *training, *THREE_MEMBERS, "--secure", *options)


def start_server(cleanup: ExitStack, *options: str) -> Peer:
    return start_bootstrap(cleanup, Path("server").absolute(), "run/charter.toml", "--json", *options)


def start_member(cleanup: ExitStack, name: str, invitation: str, *options: object) -> Peer:
    return start_join(cleanup, Path(name).absolute(), invitation, *options)


def wait_for_output(peer: Peer, text: str) -> None:
    wait_for(text, lambda: text in peer.output or not peer.is_running)
    assert text in peer.output, peer.stderr


def join_error(invitation: str, *options: object) -> str:
    """Run a `tapestry join` that must fail, and return what it prints on stderr."""
    result = run_in_process("join", invitation, *options)
    assert result.returncode != 0
    return result.stderr


def test_nothing_is_signed_unseen_and_each_side_is_told_what_to_do(cleanup: ExitStack) -> None:
    found_tiny_run("--member=rome=Italy", "--epsilon=8")
    server = start_server(cleanup)
    invitations = wait_for_bootstrap(server)["invitations"]
    of_madrid = invitations["madrid"]

    # Berlin and Paris come. Madrid's invitation is not used up by somebody with French data.
    berlin = start_member(cleanup, "berlin", invitations["berlin"], "--no-trainer", "--yes")
    paris = start_member(cleanup, "paris", invitations["paris"], "--no-trainer", "--yes")
    assert "is in France. It was not used" in join_error(
        of_madrid, "--state=wrong", "--data", write_member_text("paris")
    )
    for process in (server, berlin, paris):
        wait_for_output(process, "not here yet: madrid, rome")

    # The founder restarts the server without Rome. The other invitations stay the same.
    server.kill()
    wait_for_output(berlin, "until the bootstrap node answers again")
    server = start_server(cleanup, "--without=rome")
    assert wait_for_bootstrap(server)["invitations"].items() < invitations.items()

    # Without a terminal or `--yes`, Madrid sees the file that is left out and the fingerprint, but does not sign.
    data = write_member_text("madrid")
    (data / "report.odt").write_bytes(b"left out")
    madrid_options = ("--state=madrid", "--data", data)
    summary = join_error(of_madrid, *madrid_options)
    (fingerprint,) = re.findall(r"(?s)report\.odt.*fingerprint (\S{49}).*nothing is signed yet", summary)

    # A wrong fingerprint, a second key and a trainer that cannot add the charter's noise are all refused.
    assert "signs nothing" in join_error(of_madrid, *madrid_options, "--fingerprint", "0" * 40, "--yes")
    assert "has been used with another key" in join_error(of_madrid, "--state=second")
    wait_for_output(server, "not signed yet: madrid\n")
    wait_for_output(berlin, f"fingerprint {fingerprint}")
    wait_for_output(berlin, "without comparing")
    assert "needs the built-in trainer" in join_error(of_madrid, *madrid_options, "--trainer=true")

    # With the right fingerprint Madrid signs, and is told what the run demands and reveals.
    madrid = start_member(cleanup, "madrid", of_madrid, *madrid_options, "--fingerprint", fingerprint.upper())
    wait_for_output(madrid, "as the charter demands: epsilon 8 for each sequence")
    wait_for_output(madrid, "Public: your IP address")
    assert madrid.output.count("report.odt") == 1

    # The others learn whom they wait for when Madrid drops out, and the signed charter has the fingerprint.
    madrid.kill()
    wait_for_output(berlin, "members without a running peer: madrid")
    assert run_json("charter", "verify", "run/charter.toml")["run_id"].startswith(fingerprint.replace("-", ""))
    assert server.end(signal.SIGINT) == 0
    assert json.loads(server.stdout)["draft"]


@LAB
def test_one_option_makes_every_member_train_privately(cleanup: ExitStack) -> None:
    found_tiny_run("--epsilon=6", "--rounds=20")
    invitations = wait_for_bootstrap(start_server(cleanup))["invitations"]

    peers = [
        start_member(cleanup, name, invitations[name], "--data", write_member_text(name), "--yes", "--max-rounds=2")
        for name in COUNTRIES
    ]

    for peer in peers:
        assert peer.end() == 0, peer.stderr
        spent = peer.events_of(events.PrivacySpent)[-1]
        assert spent.budget == 6
        assert 0 < spent.epsilon < spent.budget
        assert {len(event.trained) for event in peer.events_of(events.RoundCommitted)} == {3}
        run_json("audit", "verify", peer.state)


def write_text_with_evaluation(name: str) -> Path:
    """Create a member's data folder, with a data set for evaluation that is cut from the end of its text."""
    folder = write_member_text(name)
    text = (folder / "text.txt").read_text("utf-8")
    (folder / "text.txt").write_text(text[:-2048], "utf-8")
    (folder / "evaluation").mkdir()
    (folder / "evaluation/text.txt").write_text(text[-2048:], "utf-8")

    policy = tomllib.loads((folder / "policy.toml").read_text())
    trained = policy["dataset"][0] | {"privacy": "licence"}
    scored = trained | {"name": "held out", "files": ["evaluation/*.txt"], "uses": ["evaluation"]}
    (folder / "policy.toml").write_text(tomli_w.dumps({"version": 2, "dataset": [trained, scored]}))
    return folder


@LAB
def test_members_vote_and_evaluate_under_the_policy_that_join_suggests(cleanup: ExitStack) -> None:
    found_tiny_run("--votes")
    invitations = wait_for_bootstrap(start_server(cleanup))["invitations"]
    peers: list[Peer] = []
    for name, country in COUNTRIES.items():
        folder = write_member_text(name)
        (folder / "policy.toml").write_text(suggested_policy(folder, country))
        peers.append(start_member(cleanup, name, invitations[name], "--data", folder, "--yes", "--max-rounds=3"))

    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert re.search(
            r"(?s)your vote on the model.*only yes or no.*would read your .* times.*--yes: sign", peer.output
        )
        assert read_totals(peer.state / "ledger.jsonl")[Kind.VERDICT] > 0
    scores = run_json("eval", peers[0].state)
    assert scores["tokens"] > 0
    assert scores["round0"]["loss"] != scores["loss"]


@LAB
def test_honest_members_accept_each_base_while_they_train_through_secure_sums_of_fragments(cleanup: ExitStack) -> None:
    two_fragments = TINY_MODEL | {"hidden_size": 512, "intermediate_size": 1280, "num_hidden_layers": 3}
    Path("model.json").write_text(json.dumps(two_fragments))
    training = ("--sequence-length=32", "--batch-size=4", "--inner-steps=6", "--inner-optimizer=adamw")
    run_json("found", "run", "--name=r", "--config=model.json", *training, *THREE_MEMBERS, "--rounds=50", "--votes")
    charter = files.read(Path("run/charter.toml")).charter
    assert (charter.training.fragments, charter.training.waits) == (2, False)
    invitations = wait_for_bootstrap(start_server(cleanup))["invitations"]

    options = ("--yes", "--max-rounds=10")
    peers = [
        start_member(cleanup, name, invitations[name], "--data", write_text_with_evaluation(name), *options)
        for name in COUNTRIES
    ]

    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert not peer.events_of(events.RoundRejected)
        commits = peer.events_of(events.RoundCommitted)
        assert len(commits) >= 9
        assert read_totals(peer.state / "ledger.jsonl").get(Kind.VERDICT.value)


def start_vision_member(cleanup: ExitStack, name: str, invitation: str) -> Peer:
    """Start a member that trains on a folder of images, with the policy that `join` suggests when it finds none."""
    images = Path(f"{name}-images")
    images.mkdir()
    (images / "scan.png").write_bytes(b"\x89PNG")
    options = ("--data", images, f"--trainer={sys.executable} {VISION_EXAMPLE}", "--yes", "--max-rounds=15")

    error = join_error(invitation, *options, "--state", name)
    suggested_policy = error[error.index("version =") : error.index("tapestry: ")]
    (images / "policy.toml").write_text(suggested_policy)
    return start_member(cleanup, name, invitation, *options)


@LAB
@pytest.mark.parametrize("found_options", ["--secure --inner-steps=30", "--region=eu=DE,FR,ES --round-seconds=1"])
def test_members_train_a_vision_net_of_their_own(cleanup: ExitStack, found_options: str) -> None:
    example = runpy.run_path(VISION_EXAMPLE)
    model = example["make_model"]()
    save_model(model, "net.safetensors")
    training = ("--adopt=net.safetensors", "--inner-lr=0.01", *found_options.split())
    run_json("found", "run", "--name=r", *THREE_MEMBERS, *training)
    invitations = wait_for_bootstrap(start_server(cleanup))["invitations"]

    peers = [start_vision_member(cleanup, name, invitation) for name, invitation in invitations.items()]

    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert any(len(event.trained) == 3 for event in peer.events_of(events.RoundCommitted))
        run_json("audit", "verify", peer.state)

    # Every member's script ends with the exported weights, which have learnt the task.
    run_json("export", peers[0].state, "--out=model")
    exported = load_file("model/model.safetensors")
    for peer in peers:
        weights = load_file(peer.state / "trainer/trained.safetensors")
        for name, tensor in exported.items():
            if tensor.is_floating_point():
                assert tensor.equal(weights[name]), name
    model.load_state_dict(exported)
    assert example["accuracy"](model) > 0.95


@LAB
def test_members_rest_after_their_plan_until_they_plan_more_or_finish(cleanup: ExitStack) -> None:
    found_tiny_run("--tokens=5000")
    invitations = wait_for_bootstrap(start_server(cleanup))["invitations"]
    peers = [
        start_member(cleanup, name, invitations[name], "--data", write_member_text(name), "--yes") for name in COUNTRIES
    ]
    (rest,) = {peer.wait_for(events.RestBegan) for peer in peers}

    def agree_on(command: str, *options: str) -> None:
        invite = Path("berlin/invite").read_text().strip()
        proposal = run_json("run", command, invite, "--identity=berlin-member.key", *options)
        for name in ("paris", "madrid"):
            proposal = run_json(*arguments_of(proposal["next"], KEY=f"{name}-member.key"))

    agree_on("set", f"--tokens={2 * rest.tokens}")
    for peer in peers:
        peer.wait_for(events.RestBegan, lambda later: later.tokens >= 2 * rest.tokens)

    agree_on("finish")
    for peer in peers:
        assert peer.end() == 0, peer.stderr
        assert (peer.state / "final-model").is_dir()
