"""Tests three members' own loops that end by themselves under secure aggregation, where a round needs all three."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_model

from tests.long import LAB
from tests.processes.charters import issue_passport, new_key
from tests.processes.commands import run_json, wait_for_address
from tests.processes.conftest import LOOPBACK
from tests.processes.starting import start_bootstrap, start_script
from tests.unit.fork_server import start_fork_server

ROUND_STEPS = 3
STEPS_BY_MEMBER = {"ada": 5, "bo": 5, "cy": 8}
"""All three have steps for two rounds, but only cy has any for a third."""
OVERLAPPING_LOOP = """
import sys, time, torch, swarm
address, listen, name, step_s = sys.argv[1:]
model = torch.nn.Linear(8, 8)
own_files = dict(identity=f"{name}-peer.key", passport=f"{name}.pass", policy="policy.toml", state=name)
with swarm.join(charter="charter.toml", bootstrap=address, listen=[listen], **own_files) as run:
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.001))
    optimizer.handed_over = lambda: print("update", optimizer.round, optimizer.steps)
    while optimizer.round <= 3:
        time.sleep(float(step_s))
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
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
LOST_STEPS_WARNING = "lacks this loop's last steps"


def write_run_files(*charter_options: object) -> None:
    """Write the charter, and the keys, passports and policy that the loops read, into the current folder."""
    save_model(torch.nn.Linear(8, 8), "untrained.safetensors")
    Path("policy.toml").write_text(POLICY)

    options: list[object] = ["--name", "points", "--adopt", "untrained.safetensors", "--region=eu=DE"]
    options += ["--aggregation", "secure_sum", "--inner-steps", ROUND_STEPS, *charter_options]
    peer_ids = {name: new_key(f"{name}-peer.key") for name in STEPS_BY_MEMBER}
    for name, peer_id in peer_ids.items():
        member_id = new_key(f"{name}.key")
        options += [f"--member={name}={member_id}", f"--genesis={name}={peer_id}"]
    run_json("charter", "new", "charter.toml", *options)

    for name in STEPS_BY_MEMBER:
        run_json("charter", "sign", "charter.toml", "--identity", f"{name}.key")
    for name, peer_id in peer_ids.items():
        issue_passport(f"{name}.pass", charter="charter.toml", member_key=f"{name}.key", peer_id=peer_id, country="DE")


@pytest.mark.usefixtures("in_tmp_path")
def test_loops_share_their_last_steps_and_one_that_ends_alone_warns(cleanup: ExitStack) -> None:
    # A loop that starts first would otherwise use up its steps while it waits for the other voters.
    write_run_files("--no-train-alone")
    address = wait_for_address(start_bootstrap(cleanup, Path("server"), "charter.toml"))
    forked_python = cleanup.enter_context(start_fork_server("torch._dynamo"))
    command = (*forked_python, "tests.processes.secure_loop", address, LOOPBACK)

    ada, bo, cy = (start_script(cleanup, command, name, steps) for name, steps in STEPS_BY_MEMBER.items())

    for loop in (ada, bo, cy):
        assert loop.end() == 0, loop.stderr
    # Ada and bo end in the middle of the second round, which must still count their two steps.
    for loop in (ada, bo):
        assert loop.stdout.strip() == f"final round 2, steps {[ROUND_STEPS, 2]}", loop.stderr
        assert LOST_STEPS_WARNING not in loop.stderr
    assert LOST_STEPS_WARNING in cy.stderr

    # All three end with the same trained weights.
    trained = load_file("ada.safetensors")["weight"]
    assert not trained.equal(load_file("untrained.safetensors")["weight"])
    for name in ("bo", "cy"):
        assert load_file(f"{name}.safetensors")["weight"].equal(trained)


@LAB
@pytest.mark.usefixtures("in_tmp_path")
def test_timed_rounds_wait_for_the_steps_of_a_slow_loop_while_the_others_train_on(cleanup: ExitStack) -> None:
    """One step of cy outlasts a round, and an update needs two."""
    write_run_files("--no-wait", "--fragments", 1, "--round-seconds", 1)
    address = wait_for_address(start_bootstrap(cleanup, Path("server"), "charter.toml"))
    command = (sys.executable, "-c", OVERLAPPING_LOOP, address, LOOPBACK)
    step_s_by_member = {"ada": 0.05, "bo": 0.05, "cy": 1.5}

    loops = {name: start_script(cleanup, command, name, step_s) for name, step_s in step_s_by_member.items()}

    steps: dict[str, list[int]] = {}
    for name, loop in loops.items():
        assert loop.end() == 0, loop.stderr
        steps[name] = [int(line.split()[2]) for line in loop.stdout.splitlines() if line.startswith("update")]
    assert len(steps["cy"]) >= 3
    assert min(steps["cy"]) >= 2
    assert sum(steps["ada"]) > 5 * sum(steps["cy"])
