"""Tests that a user's own script, given with `tapestry peer --trainer`, runs in the sandbox like the built-in one."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from swarm import events
from swarm.sandbox import levels
from tests.processes.commands import Peer, wait_for, wait_for_address
from tests.processes.own_script import LOG_LINES, ROUNDS, TEXT, OwnScriptRun
from tests.processes.starting import start_bootstrap

FLOODING_SCRIPT = """
import os, time
os.write(int(os.environ["TAPESTRY_CONTROL_FD"]), b"x" * 100_000)
time.sleep(600)
"""
SCRIPT_WITH_LONG_STEPS = """
import os, time
import torch
import swarm

class SlowSGD(torch.optim.SGD):
    def step(self, closure=None):
        open(os.environ["TAPESTRY_SCRATCH"] + "/stepping", "w").close()
        began_s = time.process_time()
        while time.process_time() - began_s < 4.0:
            pass
        return super().step(closure)

torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
run = swarm.join()
optimizer = run.wrap(model, SlowSGD(model.parameters(), lr=0.1))
while not optimizer.is_finished:
    model(torch.ones(1, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
run.close()
print("after the loop")
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> OwnScriptRun:
    return OwnScriptRun(tmp_path_factory.mktemp("script"))


@pytest.fixture(scope="module")
def address(run: OwnScriptRun) -> Iterator[str]:
    """The address of the run's bootstrap node."""
    with ExitStack() as stack:
        yield wait_for_address(start_bootstrap(stack, run.folder / "server", run.charter))


def trainer_output(peer: Peer) -> str:
    return (peer.state / "trainer/output.log").read_text()


@pytest.fixture(scope="module")
def peer(run: OwnScriptRun, address: str) -> Peer:
    """A peer that has run `PROBING_SCRIPT` to its end."""
    peer = run.start_peer("good", address)
    assert peer.end() == 0, peer.stderr
    return peer


def test_a_compiled_model_learns_from_what_workers_load(peer: Peer) -> None:
    """`torch.compile` renames parameters, which must still match the run's. The sandbox's tests run a C++ compiler."""
    assert peer.round == ROUNDS
    assert f"read {len(TEXT)} characters, and had batches from 2 workers" in trainer_output(peer)


def test_a_script_logs_as_much_as_it_likes(peer: Peer) -> None:
    assert trainer_output(peer).count("line of a log") == 2 * LOG_LINES, "the log keeps both streams"


def test_a_script_runs_in_the_sandbox(peer: Peer) -> None:
    # The script can write to its scratch folder, but cannot reach the bootstrap node.
    scratch = peer.state / "trainer"
    outcomes = json.loads((scratch / "report.json").read_text())
    assert outcomes["scratch"] == "done"
    assert (scratch / "mine").exists()
    assert outcomes["connection"] in ("PermissionError", "ConnectionRefusedError")

    # At the highest level of the sandbox, it cannot open the peer's key or ledger either.
    (ready,) = peer.events_of(events.TrainerReady)
    if ready.isolation != levels.CONFINED:
        pytest.skip(f"only the highest sandbox level hides the key and the ledger: {ready.detail}")
    assert {outcomes["key"], outcomes["state"]} <= {"PermissionError", "FileNotFoundError"}, outcomes


def test_script_that_floods_its_control_socket_ends_the_peer(run: OwnScriptRun, address: str) -> None:
    peer = run.start_peer("flood", address, script=FLOODING_SCRIPT)

    assert peer.end() == 1
    (error,) = [line for line in peer.stderr.splitlines() if line.startswith("tapestry: ")]
    assert "the trainer" in error
    assert "more to its node" in error or "is too long" in error
    assert not peer.events_of(events.RoundCommitted)


def test_ctrl_c_lets_a_long_step_end(run: OwnScriptRun, address: str) -> None:
    """The script is not killed, but continues after its loop."""
    peer = run.start_peer("slow", address, script=SCRIPT_WITH_LONG_STEPS)
    wait_for("a step", lambda: (peer.state / "trainer" / "stepping").exists() or not peer.is_running)

    assert peer.end(signal.SIGINT) == 0, peer.stderr

    assert "after the loop" in trainer_output(peer)


def test_missing_accelerator_stops_the_peer_before_its_node_starts(run: OwnScriptRun, address: str) -> None:
    peer = run.start_peer("no-device", address, "--device", "xpu")

    assert peer.end() == 1
    assert "shows no device for --device xpu" in peer.stderr
    assert "say cpu" in peer.stderr
    assert not (peer.state / "events.jsonl").exists(), "a node would have written this file"


def test_failing_scripts_error_message_is_shown(run: OwnScriptRun, address: str) -> None:
    peer = run.start_peer("bad", address, script="raise SystemExit('no such optimizer')")

    assert peer.end() == 1
    assert "tapestry: no such optimizer" in peer.stderr.splitlines()
