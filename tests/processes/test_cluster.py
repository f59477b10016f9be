"""Runs the commands of docs/start/cluster.md: `join --cluster` in its sandbox, and the example job under torchrun."""

import json
from pathlib import Path

from swarm import events
from tests.pages import START, blocks
from tests.processes.processes import done
from tests.processes.reader import Reader

PAGE = START / "cluster.md"


def test_a_tensor_parallel_job_trains_through_a_gateway(tmp_path: Path) -> None:
    with Reader(PAGE, tmp_path) as reader:
        reader.bootstrap()
        Path("policy/policy.toml").write_text(*blocks(PAGE, "toml"))
        peer = reader.join()
        job = reader.start("torchrun")
        first = peer.wait_for(events.HeldOutLoss)
        peer.wait_for(events.HeldOutLoss, lambda event: event.loss < first.loss - 0.1)
        reader.run("tapestry run finish")
        assert (peer.end(), job.end()) == (0, 0)
        assert json.loads(reader.run("tapestry eval", "--max-tokens=4096", "--json"))["change_percent"] < 0
        assert not list(Path("shared/jobs").rglob("*.safetensors"))
    assert peer.happened(events.TrainerReady)[0].isolation == "site"
    assert all(each.tokens == 4 * 32 * each.steps for each in peer.happened(events.UpdateReady))
    done("audit", "verify", peer.state)
