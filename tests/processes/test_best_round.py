"""Three real members train past the round that two of them score best, and each can still export it at the end."""

import shlex
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from swarm.storage.scores import read_scores
from swarm.storage.store import KEPT_SNAPSHOTS, snapshot_rounds
from tests.long import LAB
from tests.processes.commands import Peer, arguments_of, run_json, unwrap, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_join

ROUNDS = 32
TARGETS = {"ada": 1.0, "bo": 1.0, "cy": 100.0}
SCRIPT = """
import sys, time
import torch
import swarm

model = torch.nn.Linear(64, 1, bias=False)
with swarm.join() as run:
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.04))
    optimizer.add_metrics(lambda base: {"error": 1 + abs(base.weight.mean().item() - float(sys.argv[1]))}, every=1)
    while not optimizer.is_finished:
        time.sleep(0.3)
        (-model.weight.sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
"""
"""The weights grow without end, and the metric is best when they pass the member's target."""


@LAB
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("in_tmp_path")
def test_best_round_outlasts_pruning_and_a_restart(cleanup: ExitStack) -> None:
    save_file({"weight": torch.zeros(1, 64)}, "model.safetensors")
    script = Path("own/loop.py").absolute()
    script.parent.mkdir()
    script.write_text(SCRIPT)
    members = [f"--member={name}=DE" for name in TARGETS]
    plan = ("--inner-steps=2", "--rounds=100")
    run_json("found", "run", "--name=r", *members, "--secure", "--adopt=model.safetensors", *plan)
    server = start_bootstrap(cleanup, Path("server").absolute(), "run/charter.toml", "--json")
    invitations = wait_for_bootstrap(server)["invitations"]

    def join(name: str) -> Peer:
        trainer = shlex.join(["python", str(script), str(TARGETS[name])])
        options = ("--data", f"{name}-data", "--yes", "--trainer", trainer)
        return start_join(cleanup, Path(name).absolute(), invitations[name], *options)

    for name in TARGETS:
        policy = write_labelled_text(Path(f"{name}-data"), name) / "policy.toml"
        policy.write_text(policy.read_text() + 'score_names = ["error"]\n')
    peers = {name: join(name) for name in TARGETS}
    peers["cy"].wait_for_round(20)
    assert peers["cy"].end(signal.SIGINT) == 0, peers["cy"].stderr
    peers["cy"] = join("cy")
    peers["cy"].wait_for_round(ROUNDS)

    invite = Path("ada/invite").read_text().strip()
    proposal = run_json("run", "finish", invite, "--identity=ada-member.key", "--rounds=2")
    for name in ("bo", "cy"):
        if proposal.get("next"):
            proposal = run_json(*arguments_of(proposal["next"], KEY=f"{name}-member.key"))
    for peer in peers.values():
        assert peer.end() == 0, peer.stderr

    expected = read_scores(Path("ada"))[0].latest
    assert 0 < expected.best_round < expected.round - 16, "ordinary pruning must have reached the round"
    for name, peer in peers.items():
        report = run_json("export", name, "--round", "best", "--out", f"{name}-best")
        print(report["best"], snapshot_rounds(peer.state))
        weight = load_file(f"{name}-best/model.safetensors")["weight"].mean().item()
        assert report["round"] == expected.best_round
        assert 1 + abs(weight - TARGETS["ada"]) == pytest.approx(expected.best, abs=1e-3)
        assert "--round best" in unwrap(peer.output)
        assert len(set(snapshot_rounds(peer.state)) - {0}) <= KEPT_SNAPSHOTS + 3

    (final_card,) = {(peer.state / "final-model/README.md").read_text() for peer in peers.values()}
    assert final_card.count("| `error` |") == len(TARGETS)
