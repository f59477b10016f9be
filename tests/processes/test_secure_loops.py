"""Three members' own loops end by themselves under secure aggregation, which needs all three for a round."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_model

from tests.processes.commands import RunningCommand, run_json, wait_for
from tests.processes.conftest import LOOPBACK

STEPS = {"ada": 5, "bo": 5, "cy": 8}
"""A round has three steps, so only cy has steps for a third one."""
LOOP = """
import sys, torch, swarm
from safetensors.torch import save_model
address, listen, name, steps = sys.argv[1:]
model = torch.nn.Linear(8, 8)
papers = dict(identity=f"{name}-peer.key", passport=f"{name}.pass", policy="policy.toml", state=name)
with swarm.join(charter="charter.toml", bootstrap=address, listen=[listen], **papers) as run:
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.01))
    for _ in range(int(steps)):
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
save_model(model, f"{name}.safetensors")
"""
POLICY = """version = 2

[[dataset]]
name = "points"
files = ["*.txt"]
label = "sovereign"
residency = "DE"
licence = "CC0-1.0"
language = "en"
uses = ["shared-base"]
"""


def write_credentials() -> None:
    save_model(torch.nn.Linear(8, 8), "untrained.safetensors")
    Path("policy.toml").write_text(POLICY)
    argv = ["--adopt", "untrained.safetensors", "--aggregation", "secure_sum", "--inner-steps", 3, "--region=eu=DE"]
    peer_ids = {name: run_json("keys", "new", f"{name}-peer.key")["peer_id"] for name in STEPS}
    for name, peer_id in peer_ids.items():
        member_id = run_json("keys", "new", f"{name}.key")["peer_id"]
        argv += [f"--member={name}={member_id}", f"--genesis={name}={peer_id}"]
    run_json("charter", "new", "charter.toml", "--name", "points", *argv)
    for name in STEPS:
        run_json("charter", "sign", "charter.toml", "--identity", f"{name}.key")
    for name, peer_id in peer_ids.items():
        whose = ("--identity", f"{name}.key", "--peer", peer_id, "--jurisdiction", "DE")
        run_json("passport", "issue", f"{name}.pass", "--charter", "charter.toml", *whose)


def test_loop_that_ends_alone_warns_that_its_last_steps_are_not_shared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_credentials()
    with ExitStack() as stack:

        def start(running: RunningCommand) -> RunningCommand:
            stack.callback(running.kill)
            return running

        server = start(
            RunningCommand("bootstrap", "--charter", "charter.toml", "--state", "server", "--listen", LOOPBACK)
        )
        wait_for("the bootstrap node", lambda: "\n" in server.stdout)
        address = server.stdout.splitlines()[0]
        command = (sys.executable, "-c", LOOP)
        loops = {
            name: start(RunningCommand(address, LOOPBACK, name, steps, command=command))
            for name, steps in STEPS.items()
        }
        for name, loop in loops.items():
            assert loop.end() == 0, loop.stderr
            assert ("lacks this loop's last steps" in loop.stderr) == (name == "cy"), loop.stderr
    untrained, *weights = (load_file(f"{name}.safetensors")["weight"] for name in ("untrained", *STEPS))
    assert all(each.equal(weights[0]) and not each.equal(untrained) for each in weights)
