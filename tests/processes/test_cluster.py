"""Runs the commands of docs/start/cluster.md, in which a cluster's job trains through a gateway.

`PageReader` runs the page's commands in order, including those that the test does not name. The page:

1. copies the example job into a new folder, and writes some training text and some held-out text;
2. founds a run of a tiny Llama with batches of 4 sequences of 32 tokens, and starts its server;
3. starts the gateway with `tapestry join INVITE --cluster shared/ --data policy/`;
4. starts the job under `torchrun`, with two tensor-parallel ranks;
5. finishes the run, exports the model, and scores it with `tapestry eval`.
"""

import json
from pathlib import Path

from swarm import events
from tests.pages import START_PAGES, code_blocks
from tests.processes.commands import run_json
from tests.processes.page_reader import PageReader

PAGE = START_PAGES / "cluster.md"
TOKENS_PER_STEP = 4 * 32


def test_a_tensor_parallel_job_trains_through_a_gateway(tmp_path: Path) -> None:
    (policy_on_page,) = code_blocks(PAGE, "toml")

    with PageReader(PAGE, tmp_path) as reader:
        reader.bootstrap()
        Path("policy/policy.toml").write_text(policy_on_page)
        gateway = reader.join()
        job = reader.start("torchrun")

        first_loss = gateway.wait_for(events.HeldOutLoss).loss
        gateway.wait_for(events.HeldOutLoss, lambda event: event.loss < first_loss - 0.1)

        reader.run("tapestry run finish")
        assert gateway.end() == 0
        assert job.end() == 0
        scores = json.loads(reader.run("tapestry eval", "--max-tokens=4096", "--json"))
        assert scores["change_percent"] < 0
        assert not list(Path("shared/jobs").rglob("*.safetensors")), "the job's weights must be cleaned up"

    # The level "site" means that the cluster, and not Tapestry's sandbox, isolates the job.
    assert gateway.events_of(events.TrainerReady)[0].isolation == "site"
    for update in gateway.events_of(events.UpdateReady):
        assert update.tokens == update.steps * TOKENS_PER_STEP
    run_json("audit", "verify", gateway.state)
