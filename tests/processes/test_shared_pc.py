"""Tests a real volunteer on a PC that its owner uses too: a game writes no checkpoint, and a rest frees the PC."""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.running.status import read_idle_reason
from swarm import events
from swarm.storage.store import snapshot_rounds
from swarm.sync.folder import last_record
from tests.long import LAB
from tests.processes.charters import SHORT_ROUNDS, write_model_config
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    assert_same_states,
    descendants,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.credentials import write_labelled_text
from tests.processes.shared_pc import GAME
from tests.processes.starting import start_peer, start_printed_command

WITH_EACH_TRAINER = pytest.mark.parametrize(
    "trainer", [STAND_IN_TRAINER[1], pytest.param("", marks=LAB)], ids=["stand-in", "built-in"]
)


class RunWithSharedPc:
    """A public run with its server, and a volunteer that does not vote."""

    def __init__(self, cleanup: ExitStack, folder: Path, trainer: str, plan: str) -> None:
        run_json("corpus", "pack", write_labelled_text(folder / "text", "ada"), "--out", folder / "packed")
        # With this size, the reduced budget allows a checkpoint only every few minutes.
        config = write_model_config(folder, hidden_size=256, intermediate_size=1024)
        training = ("--config", config, "--corpus", folder / "packed", plan, *SHORT_ROUNDS)
        founded = run_json("found", folder / "run", "--name", "x", "--public", *training)
        self.founder_key = folder / "run-founder.key"
        self.server = start_printed_command(cleanup, folder / "server", founded["next"], "--json", "--stay")
        self.invite = wait_for_bootstrap(self.server)["invite"]

        self.game_file = folder / "game"
        self.pc: Peer = start_peer(
            cleanup,
            folder / "pc",
            self.invite,
            "--machine=shared",
            subcommand="join",
            command=(sys.executable, "-m", "tests.processes.shared_pc"),
            environment={"GAME_FILE": str(self.game_file), "STAND_IN": trainer},
        )

    def start_game(self) -> None:
        self.game_file.touch()
        wait_for("the peer's end", lambda: read_idle_reason(self.pc.state) == GAME)


def large_files(state: Path) -> dict[Path, int]:
    """Return when each file that grows with the model was written."""
    paths = [path for path in state.rglob("*") if path.is_file() and path.stat().st_size > 1_000_000]
    return {path: path.stat().st_mtime_ns for path in paths}


@WITH_EACH_TRAINER
def test_a_game_costs_no_checkpoint_and_no_download(cleanup: ExitStack, tmp_path: Path, trainer: str) -> None:
    run = RunWithSharedPc(cleanup, tmp_path, trainer, "--keep-training")
    pc = run.pc
    pc.wait_for(events.FirstCounted)
    files_before = large_files(pc.state)

    run.start_game()
    wait_for("the end of all its processes", lambda: not descendants(pc.pid))
    (kept,) = pc.events_of(events.CheckpointKept)
    assert large_files(pc.state) == files_before

    run.game_file.unlink()
    pc.wait_for_own_update(after_round=kept.round + 1)
    # Its last update may have been committed without it, so it may have had a round to replay.
    assert pc.events_of(events.StateReady)[-1].source in ("disk", "replay")
    assert not pc.events_of(events.CheckpointSaved)
    assert_same_states(run.server, pc)

    # A stop during a game writes the checkpoint after all.
    run.start_game()
    assert pc.end(signal.SIGINT) == 0
    kept_round = pc.events_of(events.CheckpointKept)[-1].round
    assert snapshot_rounds(pc.state)[0] == kept_round
    assert run_json("export", pc.state, "--out", tmp_path / "model", "--round", kept_round)["round"] == kept_round


@WITH_EACH_TRAINER
def test_a_resting_pc_goes_offline_and_returns_for_the_final_model(
    cleanup: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trainer: str
) -> None:
    # The run would wait for a score from the stand-in.
    monkeypatch.setattr("peers.cli.run.finish._waking_s", lambda steering: 1)
    run = RunWithSharedPc(cleanup, tmp_path, trainer, "--tokens=500")
    pc = run.pc
    pc.wait_for(events.RestBegan)

    wait_for("the offline rest", lambda: read_idle_reason(pc.state).startswith("resting offline"))
    entries = len(pc.ledger())
    wait_for("a question to the server", lambda: len(pc.ledger()) > entries)
    wait_for("the end of all its processes", lambda: not descendants(pc.pid), interval_s=0.005)
    assert len(pc.events_of(events.NodeStarted)) == 1

    run_json("run", "finish", run.invite, "--identity", run.founder_key, "--now")
    assert pc.end() == 0, pc.stderr
    assert (pc.state / "final-model").is_dir()
    assert last_record(pc.state) == last_record(run.server.state)
