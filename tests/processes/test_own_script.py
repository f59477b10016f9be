"""`tapestry peer --trainer`: a user's own script runs in the sandbox like the built-in trainer."""

import json
import signal

import pytest

from swarm import events
from swarm.sandbox import levels
from tests.processes.commands import RunningCommand, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.own_script import ROUNDS, OwnScriptRun

COMPILED = """
import torch
from torch.utils.data import DataLoader, TensorDataset
import swarm

if __name__ == "__main__":
    torch.manual_seed(0)
    model = torch.compile(torch.nn.Linear(4, 2), backend="aot_eager")
    run = swarm.join()
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
    loader = DataLoader(TensorDataset(torch.randn(64, 4)), batch_size=8, num_workers=2)
    while not optimizer.is_finished:
        for (points_B4,) in loader:
            model(points_B4).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    run.close()
    print("batches from", loader.num_workers, "workers")
"""


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> OwnScriptRun:
    return OwnScriptRun(tmp_path_factory.mktemp("script"))


@pytest.fixture(scope="module")
def join(place: OwnScriptRun):
    bootstrap = RunningCommand(
        "bootstrap", "--charter", place.charter, "--state", place.folder / "b", "--listen", LOOPBACK
    )
    wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
    yield bootstrap.stdout.splitlines()[0]
    bootstrap.process.kill()
    bootstrap.end()


def test_a_script_trains_in_the_sandbox_and_logs_as_much_as_it_likes(place: OwnScriptRun, join: str) -> None:
    talk = "import sys; [file.write('line of a log\\n' * 300_000) for file in (sys.stderr, sys.stdout)]"
    peer = place.peer("good", join, levels.NONE, before=talk)
    assert peer.end() == 0, peer.stderr
    (ready,) = peer.events_of(events.TrainerReady)
    assert peer.round == ROUNDS
    scratch = peer.state / "trainer"
    assert "trained on 23 characters" in (scratch / "output.log").read_text()
    assert (scratch / "output.log").read_text().count("line of a log") == 300_000
    report = json.loads((scratch / "report.json").read_text())
    assert report.pop("scratch") == "done"
    assert (scratch / "mine").exists()
    assert report.pop("connection") in ("PermissionError", "ConnectionRefusedError"), "its own network holds nobody"
    if ready.isolation == levels.CONFINED:
        assert set(report.values()) <= {"PermissionError", "FileNotFoundError"}, report


def test_script_that_floods_its_control_socket_ends_the_peer(place: OwnScriptRun, join: str) -> None:
    flood = "os.write(int(os.environ['TAPESTRY_CONTROL_FD']), b'x' * 100_000)"
    peer = place.peer("flood", join, levels.NONE, before=flood)
    assert peer.end() == 1
    (cause,) = [line for line in peer.stderr.splitlines() if line.startswith("tapestry: ")]
    assert "the trainer" in cause
    assert "more to its node" in cause or "is too long" in cause
    assert not peer.events_of(events.RoundCommitted)


def test_ctrl_c_lets_a_long_step_end(place: OwnScriptRun, join: str) -> None:
    """The script then continues after its loop, with the Shared Base in its model."""
    long_step = """
import time
step = torch.optim.SGD.step
def slowly(self, closure=None):
    open(os.environ["TAPESTRY_SCRATCH"] + "/stepping", "w").close()
    began_s = time.process_time()
    while time.process_time() - began_s < 4.0:
        pass
    return step(self, closure)
torch.optim.SGD.step = slowly
"""
    peer = place.peer("slow", join, levels.NONE, before=long_step)
    wait_for("a step", lambda: (peer.state / "trainer" / "stepping").exists() or not peer.is_running)
    assert peer.end(signal.SIGINT) == 0, peer.stderr
    assert "trained on 23 characters" in (peer.state / "trainer" / "output.log").read_text()


def test_a_compiled_model_learns_from_what_workers_load(place: OwnScriptRun, join: str) -> None:
    """The run's model has the same names as without compiling. The sandbox's own tests run the C++ compiler."""
    peer = place.peer("compiled", join, levels.NONE, script=COMPILED)
    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS
    assert "batches from 2 workers" in (peer.state / "trainer" / "output.log").read_text()


def test_missing_accelerator_stops_the_peer_before_its_node_starts(place: OwnScriptRun, join: str) -> None:
    peer = place.peer("no-device", join, levels.NONE, more=("--device", "xpu"))
    assert peer.end() == 1
    assert "shows no device for --device xpu" in peer.stderr
    assert "say cpu" in peer.stderr
    assert not (peer.state / "events.jsonl").exists(), "no node was started"


def test_failing_scripts_error_message_is_shown(place: OwnScriptRun, join: str) -> None:
    peer = place.peer("bad", join, levels.NONE, script="raise SystemExit('no such optimizer')")
    assert peer.end() == 1
    assert "tapestry: no such optimizer" in peer.stderr.splitlines()
