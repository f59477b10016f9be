"""Tests that a second server can join with the command that the first one prints, and that the run then outlives it."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from swarm.net.invite import decode
from tests.long import LAB
from tests.processes.charters import write_model_config
from tests.processes.commands import STAND_IN_TRAINER, Peer, arguments_of, assert_same_states, run_json, wait_for
from tests.processes.credentials import write_labelled_text
from tests.processes.founded_run import FoundedRun
from tests.processes.starting import start_join, start_printed_command

INVITE_LINE = r"tapestry join (\w+)\n"


def wait_for_match(peer: Peer, pattern: str) -> str:
    """Wait until a peer has printed something that matches, and return the pattern's group or else the whole match."""
    wait_for(pattern, lambda: not peer.is_running or bool(re.search(pattern, peer.output)))
    assert peer.is_running, peer.stderr
    return re.findall(pattern, peer.output)[0]


@pytest.mark.usefixtures("slow_steps")
def test_second_server_serves_state_text_and_a_rollback_after_the_first_dies(
    cleanup: ExitStack, tmp_path: Path
) -> None:
    text = write_labelled_text(tmp_path / "text", "ada")
    run_json("corpus", "pack", text, "--out", tmp_path / "packed")
    config = write_model_config(tmp_path, max_position_embeddings=256)
    training = ("--config", config, "--sequence-length", 32, "--round-seconds", 1, "--keep-training")
    founded = run_json("found", tmp_path / "run", "--name", "x", "--open", "--corpus", tmp_path / "packed", *training)
    founder_key = tmp_path / "run-founder.key"

    # Ada will be the third voter. She trains on her own text, so only the servers can hand out the run's corpus.
    first_server = start_printed_command(cleanup, tmp_path / "first", founded["next"])
    first_invite = wait_for_match(first_server, INVITE_LINE)
    ada = start_join(cleanup, tmp_path / "ada", first_invite, "--data", text, *STAND_IN_TRAINER)

    # The founder admits the second server once the run has a checkpoint. It copies the corpus and the checkpoints.
    bootstrap_command = wait_for_match(first_server, r"(tapestry bootstrap .*)\n")
    second_server = start_printed_command(cleanup, tmp_path / "second", bootstrap_command)
    first_server.wait_for(events.CheckpointSaved, lambda event: event.round > 0)
    first_server.wait_for_round(first_server.round + 1)
    admit_command = wait_for_match(second_server, r"(tapestry admit .*)\n")
    run_json(*arguments_of(admit_command, KEY=founder_key))
    wait_for_match(second_server, "has all of corpus")
    wait_for_match(second_server, "copied the checkpoint of round [1-9]")
    wait_for_match(second_server, "copied the checkpoint of round 0")
    second_server.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
    assert second_server.events_of(events.NodeStarted)[0].member == "founder"

    # Each server now prints an invite with both addresses, its own first. The run's page shows the new invite too.
    invite = wait_for_match(first_server, f"online:\n{INVITE_LINE}")
    assert decode(invite).addresses == (first_server.address, second_server.address)
    invite_of_second = wait_for_match(second_server, INVITE_LINE)
    assert decode(invite_of_second).addresses == (second_server.address, first_server.address)
    for source in (first_server.state, first_invite):
        run_json("page", source, "--out", tmp_path / "page", "--state", tmp_path / "page-state")
        assert json.loads((tmp_path / "page/page.json").read_text())["invite"] == invite

    # Without the first server, a newcomer still gets the state and the text.
    first_server.kill()
    bo = start_join(cleanup, tmp_path / "bo", invite)
    bo.wait_for(events.StateReady)
    if second_server.events_of(events.VotersChanged)[-1].voters == (first_server.id,):
        # On a busy machine a peer can miss the last round before the kill, which leaves a single voter.
        run_json("run", "recover", invite, "--identity", founder_key)
    bo.wait_for(events.FirstCounted)
    bo.wait_for(events.ShardReady)
    assert_same_states(second_server, ada, bo)

    # With ada gone too, only the second server has round 0, and a rollback to that round works.
    ada.kill()
    run_json("run", "rollback", invite, "--identity", founder_key, "--round", 0)
    bo.wait_for(events.RolledBack, lambda event: event.round == 0)


@LAB
def test_second_servers_invite_names_a_plain_first_server(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup)
    first_server = run.bootstrap("--plain")
    run.train("ada").wait_for(events.FirstCounted)

    second_server = start_printed_command(cleanup, tmp_path / "second", f"tapestry bootstrap --join {run.invite}")
    admit_command = wait_for_match(second_server, r"(tapestry admit .*)\n")
    run_json(*arguments_of(admit_command, KEY=run.founder_key))

    invite = wait_for_match(second_server, INVITE_LINE)
    assert decode(invite).addresses == (second_server.address, *decode(run.invite).addresses)
    assert first_server.is_running
