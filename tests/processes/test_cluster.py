"""`join --cluster` in its sandbox, with the example's job under torchrun."""

import json
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.conftest import LOOPBACK
from tests.processes.papers import MODEL
from tests.processes.processes import Peer, Running, done, entrance_of
from tests.processes.test_secure_steering import write_text

EXAMPLE = Path(__file__).parents[2] / "examples/cluster_job.py"


def test_a_tensor_parallel_job_trains_through_a_gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("model.json").write_text(json.dumps(MODEL))
    Path("policy").mkdir()
    policy = ((text := write_text("paris")) / "policy.toml").read_text()
    Path("policy/policy.toml").write_text(policy.replace('"sovereign"', '"open"'))
    small = "--sequence-length=32", "--batch-size=4", "--warmup-steps=1", "--round-seconds=1"
    done("found", "run", "--name=r", "--open", "--config=model.json", *small)
    with ExitStack() as stack:
        torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"
        own = "folder", "--config=folder/model/config.json", "--text", text, "--tp=2"
        job = Running("--nproc-per-node=2", EXAMPLE, *own, command=torchrun, environment={"GLOO_SOCKET_IFNAME": "lo"})
        stack.callback(job.end, signal.SIGTERM)
        server = Peer(tmp_path / "server", "--charter=run/charter.toml", "--json", "--listen", LOOPBACK, by="bootstrap")
        stack.callback(server.kill)
        invite = entrance_of(server)["invite"]
        peer = Peer(tmp_path / "gateway", invite, "--cluster=folder", "--data=policy", "--listen", LOOPBACK, by="join")
        stack.callback(peer.kill)
        first = peer.wait_for(events.HeldOutLoss)
        peer.wait_for(events.HeldOutLoss, lambda event: event.loss < first.loss - 0.1)
        done("run", "finish", invite, "--identity=run-founder.key", "--now")
        assert (peer.end(), job.end()) == (0, 0), peer.stderr + job.stderr
    assert peer.happened(events.TrainerReady)[0].isolation == "site"
    assert all(each.tokens == 4 * 32 * each.steps for each in peer.happened(events.UpdateReady))
    assert not list(Path("folder/jobs").rglob("*.safetensors"))
    done("audit", "verify", peer.state)
