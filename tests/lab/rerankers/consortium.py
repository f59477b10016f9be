"""Runs examples/reranker.py on three real peers under secure aggregation, as docs/guides/rerankers.md does."""

import json
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import print_progress
from swarm import events
from swarm.storage.local_folder import LOCAL_MODEL
from tests.lab.rerankers.example import EXAMPLE
from tests.lab.rerankers.settings import BATCH_SIZE, DATA_FOLDER, INNER_STEPS, PRETRAINED_FOLDER, RATE, ROUNDS, SEED
from tests.lab.rerankers.sites import SITES
from tests.processes.commands import Peer, assert_same_states, run_json, wait_for_bootstrap
from tests.processes.starting import start_bootstrap, start_join


def train_together(folder: Path, *, shares_head: bool) -> dict:
    """Found a run and train it, copy each site's model to `folder/models/SITE`, and return what the peers did."""
    script_options = ["--model", str(PRETRAINED_FOLDER)]
    if shares_head:
        script_options.append("--share-head")
    charter = _found(folder, script_options)

    with ExitStack() as cleanup:
        server = start_bootstrap(cleanup, folder / "server", charter, "--json")
        invitations = wait_for_bootstrap(server)["invitations"]
        peers: dict[str, Peer] = {}
        for site in SITES:
            data = str(DATA_FOLDER / site)
            trainer = shlex.join(["python", str(EXAMPLE), "train", data, *script_options, f"--seed={SEED}"])
            options = ("--data", data, "--trainer", trainer, "--max-rounds", ROUNDS, "--yes")
            peers[site] = start_join(cleanup, folder / site, invitations[site], *options)

        for round_number in range(1, ROUNDS + 1):
            for peer in peers.values():
                peer.wait_for_round(round_number)
            print_progress(f"{folder}: round {round_number} of {ROUNDS}")

        for site, peer in peers.items():
            assert peer.end() == 0, peer.stderr
            (folder / f"{site}.log").write_text(peer.output)
            saved = peer.state / ("shared-base" if shares_head else LOCAL_MODEL)
            shutil.copytree(saved, folder / "models" / site)
        assert_same_states(*peers.values())
        return {"peers": {site: _describe_peer(peer) for site, peer in peers.items()}}


def _found(folder: Path, script_options: list[str]) -> Path:
    """Found the run, and return its charter."""
    tensors = folder / "adapter.safetensors"
    subprocess.run([sys.executable, EXAMPLE, "init", tensors, *script_options], check=True)
    members = [f"--member={site}=DE" for site in SITES]
    plan = ("--rounds", ROUNDS, "--inner-steps", INNER_STEPS, "--batch-size", BATCH_SIZE, "--inner-lr", RATE, "--wait")
    run_json("found", folder / "run", "--name=rerankers", "--secure", "--adopt", tensors, *members, *plan)
    return folder / "run/charter.toml"


def _describe_peer(peer: Peer) -> dict:
    contribution = json.loads((peer.state / "given.json").read_text())
    contributors = [len(event.trained) for event in peer.events_of(events.RoundCommitted)]
    # The baselines are comparable only if every round had a full update of every site.
    assert contributors == [len(SITES)] * ROUNDS, contributors
    assert contribution["tokens"] == ROUNDS * INNER_STEPS * BATCH_SIZE, contribution

    scores = peer.events_of(events.BaseScored)
    validation_mrr = {score.round: score.value for score in scores if score.name == "validation MRR"}
    return {"queries": contribution["tokens"], "sent_bytes": contribution["bytes"], "validation_mrr": validation_mrr}
