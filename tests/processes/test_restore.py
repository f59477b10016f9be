"""Tests that a real peer whose state folder comes from a backup notices that, and repeats nothing that it has sent."""

import shutil
import signal
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from swarm import events
from swarm.sovereignty.permit import read_decision
from tests.long import LAB
from tests.processes.charters import write_model_config
from tests.processes.commands import Peer, assert_same_states, run_json, wait_for_bootstrap
from tests.processes.member_texts import COUNTRIES, write_member_text
from tests.processes.starting import start_bootstrap, start_join


def restore(state: Path, backup: Path) -> None:
    shutil.rmtree(state)
    backup.rename(state)


def update_rounds(peer: Peer) -> list[int]:
    """Return the round of each update that the peer's ledger has let leave."""
    decisions = (read_decision(entry["permit"]) for entry in peer.ledger())
    return [d.round for d in decisions if d is not None and (d.verdict, d.subject) == ("permit", "update")]


@LAB
@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize("name", ["berlin", "paris"], ids=["private", "plain"])
def test_a_restored_voter_of_three_repeats_no_secure_sum_and_no_privacy(cleanup: ExitStack, name: str) -> None:
    """The run stands still without the restored member, so the round in which it was killed is still open."""
    members = [f"--member={member}={country}" for member, country in COUNTRIES.items()]
    training = ("--config", write_model_config(Path()), "--sequence-length=32", "--inner-steps=2")
    run_json("found", "run", "--name=r", *training, *members, "--secure")
    server = start_bootstrap(cleanup, Path("server").absolute(), "run/charter.toml", "--json")
    invitations = wait_for_bootstrap(server)["invitations"]
    texts = {member: write_member_text(member) for member in COUNTRIES}

    def start(member: str) -> Peer:
        return start_join(cleanup, Path(member).absolute(), invitations[member], "--data", texts[member], "--yes")

    peers = {member: start(member) for member in COUNTRIES}
    lost = peers[name]
    lost.wait_for_round(2)
    backup = Path("backup")
    backup.mkdir()
    # The heads are copied before the ledger, which is how a snapshot of a running peer would have them.
    for file_name in ("heads.jsonl", "ledger.tree"):
        shutil.copy(lost.state / file_name, backup)
    ignored = shutil.ignore_patterns("heads.jsonl", "ledger.tree", "*.new", "results")
    with suppress(shutil.Error):  # Old checkpoints may vanish meanwhile.
        shutil.copytree(lost.state, backup, ignore=ignored, dirs_exist_ok=True)
    lost.wait_for_round(lost.round + 4)
    lost.kill()
    lost_rounds = update_rounds(lost)
    lost_steps = max((event.steps for event in lost.events_of(events.PrivacySpent)[:-1]), default=0)

    restore(lost.state, backup)
    kept_updates = len(update_rounds(lost))
    restored = peers[name] = start(name)
    restored.wait_for(events.LedgerGapRecorded)
    restored.wait_for_updates_of([restored.id], after_round=max(lost_rounds))
    restored.wait_for_round(restored.round + 1)

    assert min(update_rounds(restored)[kept_updates:]) > max(lost_rounds)
    assert all(event.steps > lost_steps for event in restored.events_of(events.PrivacySpent))
    assert ("charged to the privacy budget again" in restored.output) == (name == "berlin")
    assert_same_states(*peers.values())
    assert not [event for peer in peers.values() for event in peer.events_of(events.LedgerForked)]
    assert restored.end(signal.SIGINT) == 0
    run_json("exit", restored.state, "--out", "bundle")
    run_id = restored.wait_for(events.NodeStarted).run_id
    report = run_json("exit", "verify", "bundle", "--run-id", run_id, "--notary", peers["madrid"].state)
    assert report["ledger"] == "witnessed, with a gap"
    assert not run_json("audit", "reconcile", restored.state, peers["madrid"].state)["faults"]
