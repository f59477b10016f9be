"""Tests what a real volunteer without a vote writes, and what commands get from its state folder."""

import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

from swarm import events
from swarm.storage.store import result_rounds, snapshot_rounds
from swarm.sync.folder import last_record
from tests.long import LAB
from tests.processes.charters import SHORT_ROUNDS, write_model_config
from tests.processes.commands import assert_same_states, run_in_process, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_join, start_printed_command


@LAB
def test_folder_of_a_non_voter_while_it_runs_after_a_crash_and_after_a_stop(cleanup: ExitStack, tmp_path: Path) -> None:
    run_json("corpus", "pack", write_labelled_text(tmp_path / "text", "ada"), "--out", tmp_path / "packed")
    # With this size, the reduced budget allows a checkpoint only every few minutes.
    config = write_model_config(tmp_path, hidden_size=256, intermediate_size=1024)
    training = ("--config", config, "--corpus", tmp_path / "packed", "--keep-training", *SHORT_ROUNDS)
    founded = run_json("found", tmp_path / "run", "--name", "x", "--public", *training)
    server = start_printed_command(cleanup, tmp_path / "server", founded["next"], "--json")
    invite = wait_for_bootstrap(server)["invite"]
    state = tmp_path / "ada"
    ada = start_join(cleanup, state, invite)
    counted_round = ada.wait_for(events.FirstCounted).round
    ada.wait_for_round(counted_round + 2)
    assert not result_rounds(state)
    assert not (state / "residual").exists()

    exported_round = run_json("export", state, "--out", tmp_path / "running")["round"]
    assert exported_round >= counted_round + 2

    ada.wait_for_round(exported_round + 3)
    run_json("exit", state, "--out", tmp_path / "running.tar")
    assert snapshot_rounds(state)[0] > exported_round

    ada.wait_for_round(last_record(state) + 4)
    ada.kill()
    refused = run_in_process("export", state, "--out", tmp_path / "crashed")
    assert refused.returncode == 1
    assert f"take round {snapshot_rounds(state)[0]}" in refused.stderr
    assert run_in_process("audit", "verify", state).returncode == 0
    run_json("exit", state, "--out", tmp_path / "crashed.tar")

    # A large model's first checkpoint comes only after days. Before that, the bundle has just the evidence.
    shutil.rmtree(state / "snapshots")
    bundle = run_json("exit", state, "--out", tmp_path / "evidence.tar", "--with-private-key")
    assert not bundle["has_shared_base"]
    run_json("exit", "restore", bundle["bundle"], "--run-id", bundle["run_id"], "--out", tmp_path / "restored")
    shutil.rmtree(state)
    (tmp_path / "restored/state").rename(state)

    restarted = start_join(cleanup, state, invite)
    restarted.wait_for_round(last_record(state) + 3)
    assert restarted.end(signal.SIGINT) == 0
    assert_same_states(server, restarted)
    assert run_json("export", state, "--out", tmp_path / "stopped")["round"] == last_record(state)
    run_json("exit", state, "--out", tmp_path / "bundle")
