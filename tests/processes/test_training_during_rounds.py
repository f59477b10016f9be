"""Tests real peers whose trainers keep training during rounds (`--no-wait`).

The model is split into fragments, and each round averages one of them.
"""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.charters import ANY_ROUND_COUNTS, new_key, write_model_config
from tests.processes.commands import STAND_IN_TRAINER, Peer, assert_same_states, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer

FRAGMENTS = 4


def write_charter(folder: Path) -> Path:
    """Write the keys and the charter of an open run with the peers ada and bo, whose server is a third voter."""
    ids = {name: new_key(folder / f"{name}.key") for name in ("ada", "bo", "server")}
    charter = folder / "charter.toml"
    options: list[object] = ["--name", "beside", "--region", "eu=DE", "--founder", ids["ada"], "--open"]
    options += ["--genesis", ids["ada"], "--genesis", ids["bo"], "--witness", ids["server"], *ANY_ROUND_COUNTS]
    options += ["--config", write_model_config(folder), "--inner-steps", 16, "--batch-size", 2, "--sequence-length", 32]
    options += ["--chunk-elements", 256, "--no-wait", "--fragments", FRAGMENTS]

    report = run_json("charter", "new", charter, *options)
    assert report["waits"] is False
    assert report["fragments"] == FRAGMENTS
    assert "trainers continue meanwhile" in report["pacing"]

    run_json("charter", "sign", charter, "--identity", folder / "ada.key")
    return charter


@pytest.mark.usefixtures("slow_steps")
def test_peers_commit_fragments_while_training_and_a_killed_one_rejoins(cleanup: ExitStack, tmp_path: Path) -> None:
    for name in ("ada", "bo"):
        write_labelled_text(tmp_path / name, name)
    charter = write_charter(tmp_path)
    server = start_bootstrap(cleanup, tmp_path / "server", charter, "--json", "--identity", tmp_path / "server.key")
    address = wait_for_bootstrap(server)["join"]

    def start(name: str, *options: str) -> Peer:
        own_files = ("--data", tmp_path / name, "--identity", tmp_path / f"{name}.key")
        state = tmp_path / f"{name}-state"
        return start_peer(cleanup, state, "--join", address, "--jurisdiction", "DE", *own_files, *options)

    # Bo, who has the built-in trainer, takes part until every fragment has had a round.
    ada = start("ada", *STAND_IN_TRAINER)
    bo = start("bo")
    first_round = bo.wait_for(events.FirstCounted).round
    bo.wait_for_own_update(after_round=first_round + FRAGMENTS)

    # Without bo, ada and the server are still a quorum.
    bo.kill()
    ada.wait_for_round(ada.round + 1)

    # Bo comes back, and agrees with ada on every fragment.
    bo = start("bo")
    bo.wait_for_own_update()
    bo.wait_for_round(bo.round + FRAGMENTS)
    assert_same_states(ada, bo)
    assert ada.end(signal.SIGINT) == 0
    assert bo.end(signal.SIGINT) == 0
