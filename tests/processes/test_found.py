"""A run from nothing, by the lines that the commands print: found, bootstrap, join."""

import json
import shlex
from pathlib import Path

from swarm import events
from tests.processes.conftest import LOOPBACK
from tests.processes.papers import MODEL, write_data
from tests.processes.processes import STAND_IN, Peer, Running, done, wait_for


def test_whoever_comes_first_begins_an_open_run_and_the_next_one_goes_on(tmp_path: Path) -> None:
    (tmp_path / "model.json").write_text(json.dumps(MODEL | {"max_position_embeddings": 256}))
    made = done("found", tmp_path / "run", "--name", "x", "--config", tmp_path / "model.json", "--open")
    _, *words = shlex.split(made["next"])
    node = Running(*words, "--state", tmp_path / "b", "--listen", LOOPBACK, "--json")
    started: list[Running] = [node]
    try:
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        invite = json.loads(node.stdout)["invite"]
        for name, more in (("ada", ()), ("bo", STAND_IN)):
            data = write_data(tmp_path / f"{name}-data", name)
            peer = Peer(
                tmp_path / name,
                invite,
                "--data",
                data,
                "--max-rounds",
                2,
                "--yes",
                "--listen",
                LOOPBACK,
                *more,
                by="join",
            )
            started.append(peer)
            peer.wait_for(events.FirstCounted)
            assert peer.end() == 0, peer.stderr
    finally:
        for each in started:
            each.kill()
