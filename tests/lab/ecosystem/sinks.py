"""Two real peers send figures of their rounds to a stand-in for Weights & Biases and Trackio, as does W&B's library.

The stand-in gets what the ledger has, byte for byte. No request has anything that is not on the list of figures.
"""

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import blake3
import msgspec
import pytest

from swarm.identity.key import Identity
from swarm.sovereignty.ledger import read_totals
from swarm.telemetry.figures import Figures
from tests.lab.ecosystem.pair import NAMES, Pair
from tests.lab.ecosystem.stand_in import Received, StandIn
from tests.processes import commands
from tests.processes.commands import run_as_process
from tests.processes.credentials import TINY_MODEL

ROUNDS = 3
KEY = "k" * 40
SECRET = "the text of ada"
FIGURES = {field.name for field in msgspec.structs.fields(Figures)}


@pytest.fixture
def stand_in(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandIn]:
    """The peers' environment names it as the address of both services."""
    with StandIn() as server:
        monkeypatch.setitem(commands.ENVIRONMENT, "WANDB_API_KEY", KEY)
        monkeypatch.setitem(commands.ENVIRONMENT, "WANDB_BASE_URL", server.address)
        monkeypatch.setitem(commands.ENVIRONMENT, "TRACKIO_SERVER_URL", f"{server.address}/?write_token={KEY}")
        yield server


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    config = tmp_path / "model.json"
    config.write_text(json.dumps(TINY_MODEL))
    argv = ["--inner-steps", 3, "--sequence-length", 32, "--quorum", "majority"]  # which takes controlled data too
    new_pair = Pair(tmp_path, "--config", config, *argv)
    for name in NAMES:
        letters = random.Random(name)
        text = "".join(letters.choices("abc ", k=2000))
        (tmp_path / name / "secret-name.txt").write_text(f"the text of {name} {text}")
    return new_pair


def test_figures_arrive_and_are_on_record(pair: Pair, stand_in: StandIn, tmp_path: Path) -> None:
    pair.label("ada", top=f'figures_to = ["{stand_in.address}"]')
    pair.label("bo")
    argv = {"ada": ["--sink", "wandb:loom", "--sink", "trackio:loom"], "bo": []}
    peers = pair.run(ROUNDS, argv)

    assert [line["round"] for line in stand_in.history()] == list(range(1, ROUNDS + 1))
    assert [line["metrics"]["round"] for line in stand_in.logs()] == list(range(1, ROUNDS + 1))
    assert all(line["loss"] > 0 and line["counted"] == 2 for line in stand_in.history())
    entries = [entry for entry in peers["ada"].ledger() if entry["kind"] == "figures"]
    received = sorted(
        (blake3.blake3(request.on_record).hexdigest(), len(request.on_record)) for request in stand_in.received
    )
    assert sorted((entry["digest"], entry["bytes"]) for entry in entries) == received
    assert {entry["peer"] for entry in entries} == {stand_in.address}
    decided = [entry["permit"] for entry in peers["ada"].ledger() if entry["permit"].startswith("permit/figures/")]
    assert len(decided) == 2
    assert run_as_process("audit", "verify", peers["ada"].state / "ledger.jsonl").returncode == 0
    assert "figures" not in read_totals(peers["bo"].state / "ledger.jsonl")

    other = Identity.load(tmp_path / "bo.key").peer_id
    for request in stand_in.received:
        content = request.on_record.decode()
        assert not any(word in content for word in (SECRET, "secret-name", other, str(tmp_path), os.uname().nodename))
    sent_names = set().union(*stand_in.history(), *(line["metrics"] for line in stand_in.logs()))
    assert sent_names <= FIGURES | {"_step", "_timestamp"}
    state = peers["ada"].state
    assert not any(KEY.encode() in path.read_bytes() for path in state.rglob("*") if path.is_file())


def test_controlled_data_sends_no_loss_and_nothing_is_sent_without_the_policy(pair: Pair, stand_in: StandIn) -> None:
    for name in NAMES:
        pair.label(name, top=f'figures_to = ["{stand_in.address}"]')
        policy = pair.folder / name / "policy.toml"
        policy.write_text(policy.read_text().replace('"open"', '"controlled"'))
    pair.run(1, {name: ["--sink", "trackio:loom"] for name in NAMES})
    assert len(stand_in.logs()) == 2
    assert not any("loss" in line["metrics"] for line in stand_in.logs())

    pair.label("ada")
    stand_in.received.clear()
    argv = ["--join", f"/ip4/127.0.0.1/tcp/9/p2p/{Identity.load(pair.folder / 'bo.key').peer_id}"]
    argv += ["--data", pair.folder / "ada", "--state", pair.folder / "other"]
    refused = run_as_process("peer", *argv, "--sink", "wandb:loom")
    assert refused.returncode == 1
    assert "figures_to" in refused.stderr
    assert "[service_not_named]" in refused.stderr
    assert not stand_in.received


SCRIPT = """
import wandb
run = wandb.init(project="loom", name="it", config={"run_id": "x"}, dir=__import__("sys").argv[1])
for step in range(3):
    run.log({"loss": 1.0, "tokens": step})
run.finish()
"""


def test_the_requests_have_the_form_of_those_of_wandb_itself(pair: Pair, stand_in: StandIn, tmp_path: Path) -> None:
    environment = {**os.environ, "WANDB_API_KEY": KEY, "WANDB_BASE_URL": stand_in.address, "HOME": str(tmp_path)}
    environment |= {"WANDB_ERROR_REPORTING": "false", "WANDB_SILENT": "true"}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, str(tmp_path)], env=environment, capture_output=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    theirs = list(stand_in.received)
    stand_in.received.clear()
    for name in NAMES:
        pair.label(name, top=f'figures_to = ["{stand_in.address}"]')
    pair.run(1, {"ada": ["--sink", "wandb:loom"], "bo": []})
    ours = list(stand_in.received)

    upsert, own_upsert = (
        next(request for request in requests if "upsertBucket" in request.json["query"]) for requests in (theirs, ours)
    )
    assert (own_upsert.method, own_upsert.path) == (upsert.method, upsert.path)
    assert own_upsert.json["operationName"] == upsert.json["operationName"]
    assert own_upsert.json["variables"].keys() <= upsert.json["variables"].keys()
    configs = [json.loads(request.json["variables"]["config"]) for request in (upsert, own_upsert)]
    assert all(value.keys() == {"value"} for config in configs for value in config.values())
    assert own_upsert.headers["Authorization"] == upsert.headers["Authorization"]

    stream, own_stream = (_with_history(requests) for requests in (theirs, ours))
    assert own_stream.path.split("/")[:4] == stream.path.split("/")[:4]
    assert own_stream.path.split("/")[5:] == stream.path.split("/")[5:] == ["file_stream"]
    assert own_stream.json["files"].keys() <= stream.json["files"].keys()
    history, own_history = (request.json["files"]["wandb-history.jsonl"] for request in (stream, own_stream))
    assert own_history.keys() == history.keys()
    assert (own_history["offset"], history["offset"]) == (0, 0)
    lines, own_lines = ([json.loads(line) for line in file["content"]] for file in (history, own_history))
    assert {"_step", "_timestamp"} <= own_lines[0].keys() & lines[0].keys()
    end, own_end = (
        requests[-1].json if requests[-1].path.endswith("file_stream") else {} for requests in (theirs, ours)
    )
    assert own_end["complete"]
    assert own_end["exitcode"] == 0
    assert end == {} or (end["complete"] and end["exitcode"] == 0)
    assert {request.path for request in theirs if request.path.startswith("/store/")}, (
        "what their library sends beside figures"
    )
    assert not any(request.path.startswith("/store/") for request in ours)


def _with_history(received: list[Received]) -> Received:
    return next(
        request
        for request in received
        if request.path.endswith("/file_stream") and "wandb-history.jsonl" in request.json["files"]
    )
