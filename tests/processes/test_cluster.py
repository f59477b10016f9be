"""Runs the commands of docs/start/cluster.md: `join --cluster` in its sandbox, and the example job under torchrun."""

import json
from pathlib import Path

from swarm import events
from tests.pages import START_PAGES, code_blocks
from tests.processes.commands import run_json
from tests.processes.page_reader import PageReader

PAGE = START_PAGES / "cluster.md"


def test_a_tensor_parallel_job_trains_through_a_gateway(tmp_path: Path) -> None:
    with PageReader(PAGE, tmp_path) as reader:
        reader.bootstrap()
        Path("policy/policy.toml").write_text(*code_blocks(PAGE, "toml"))
        peer = reader.join()
        job = reader.start("torchrun")
        first = peer.wait_for(events.HeldOutLoss)
        peer.wait_for(events.HeldOutLoss, lambda event: event.loss < first.loss - 0.1)
        reader.run("tapestry run finish")
        assert (peer.end(), job.end()) == (0, 0)
        assert json.loads(reader.run("tapestry eval", "--max-tokens=4096", "--json"))["change_percent"] < 0
        assert not list(Path("shared/jobs").rglob("*.safetensors"))
    assert peer.events_of(events.TrainerReady)[0].isolation == "site"
    assert all(each.tokens == 4 * 32 * each.steps for each in peer.events_of(events.UpdateReady))
    run_json("audit", "verify", peer.state)
