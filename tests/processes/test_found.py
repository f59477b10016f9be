"""Tests a run that starts from nothing with `found`, `bootstrap` and `join`, using the commands that they print.

An auxiliary peer holds the model and votes, but does not train. The server is one, unless it is started with `--plain`.
The opening key is the founder's key with which the server appoints the leader of round 1. It is deleted afterwards.
"""

import json
import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from swarm import events
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.storage.name_registry import load_names
from tests.long import LAB
from tests.processes.charters import issue_passport, new_key
from tests.processes.commands import (
    ENVIRONMENT,
    Peer,
    assert_same_states,
    digests_by_round,
    run_in_process,
    run_json,
    wait_for,
)
from tests.processes.founded_run import FoundedRun


@pytest.fixture
def run(cleanup: ExitStack, tmp_path: Path) -> FoundedRun:
    return FoundedRun(tmp_path, cleanup)


def start_three_voters(run: FoundedRun) -> tuple[Peer, Peer, Peer]:
    """Start the server, an auxiliary peer and the trainer ada, and return them once all three vote."""
    server = run.bootstrap()
    auxiliary = run.join("auxiliary", "--no-trainer")
    ada = run.train("ada")
    for peer in (server, auxiliary, ada):
        peer.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
    return server, auxiliary, ada


def has_opening_key(run: FoundedRun) -> bool:
    return (run.folder / "run" / OPENING_KEY_NAME).exists()


def has_loaded_torch(pid: int) -> bool:
    return any("libtorch" in mapping.path for mapping in psutil.Process(pid).memory_maps())


def member_of(peer: Peer) -> str:
    return peer.events_of(events.NodeStarted)[0].member


@LAB
def test_a_server_with_the_founders_passport_is_the_members_auxiliary_peer(run: FoundedRun) -> None:
    """Here the passport comes as a file. test_second_server.py has the usual way, which is `tapestry admit`."""
    key = run.folder / "second.key"
    passport = run.folder / "second.pass"
    issue_passport(passport, charter=run.charter, member_key=run.founder_key, peer_id=new_key(key), country="DE")

    first_server = run.bootstrap()
    second_server = run.join("second", "--no-trainer", "--identity", key, "--passport", passport)
    volunteer = run.train("ada")
    second_server.wait_for(events.RoundCommitted, lambda event: len(event.peers) == 3)

    assert member_of(second_server) == member_of(first_server)
    assert member_of(second_server) != member_of(volunteer)
    assert second_server.events_of(events.NodeStarted)[0].is_auxiliary


def test_volunteers_who_take_turns_train_one_model(run: FoundedRun) -> None:
    server, auxiliary, ada = start_three_voters(run)
    assert "only one peer votes, this machine" in server.stderr, "the server warned while it was alone"
    assert not has_opening_key(run)
    for pid in (server.pid, auxiliary.pid, auxiliary.child("swarm.node")):
        assert not has_loaded_torch(pid)

    # Ada trains and leaves, and so does the auxiliary peer.
    ada.wait_for(events.FirstCounted)
    assert ada.end(signal.SIGINT) == 0, ada.stderr
    assert "hands its vote over" in ada.stdout, ada.stderr
    assert auxiliary.end(signal.SIGTERM) == 0, auxiliary.stderr

    # Bo continues where ada has stopped, under a public name.
    bo = run.train("bo", "--name", "attic <pc>", "--jurisdiction", "Brazil")
    bo.wait_for(events.FirstCounted)
    wait_for("bo's name at the server", lambda: any(name.author == bo.id for name in load_names(server.state)))
    assert f'id {bo.id[-8:]}, name "attic <pc>"' in bo.stdout
    assert bo.events_of(events.StateReady)[0].round >= ada.round > 0
    assert bo.end(signal.SIGTERM) == 0, bo.stderr

    # With both gone, the server still hands out their model.
    exported = run_json("export", run.invite, "--out", run.folder / "model")
    assert_same_states(server, auxiliary, ada, bo)
    assert exported["round"] >= bo.round
    assert {exported["state_digest"]} in digests_by_round(server, auxiliary, ada, bo).values()

    # The run's public page credits both, whether it is made from the server's folder or from the invite.
    for name, source in (("page-by-folder", server.state), ("page-by-invite", run.invite)):
        run_json("page", source, "--out", run.folder / name, "--state", run.folder / "page-state")
        page = json.loads((run.folder / name / "page.json").read_text())
        credit = {row["peer"]: row for row in page["credit"]}
        assert credit.keys() == {ada.id, bo.id}
        assert credit[bo.id]["name"] == "attic <pc>"
        assert credit[bo.id]["country"] == "BR"
        assert page["invite"] == run.invite
        assert page["tokens"] > 0
    assert server.end(signal.SIGINT) == 0, server.stderr


def test_a_plain_node_lets_the_first_peer_begin_and_remembers_its_rounds(run: FoundedRun) -> None:
    server = run.bootstrap("--plain")

    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)

    wait_for("the removal of the opening key", lambda: not has_opening_key(run))
    wait_for("a record at the server", lambda: any((server.state / "records").iterdir()))
    assert not list((server.state / "snapshots").iterdir())

    # A plain node holds no model, so nothing can be exported once the only peer has left.
    assert ada.end(signal.SIGTERM) == 0, ada.stderr
    export = run_in_process("export", run.invite, "--out", run.folder / "model")
    assert export.returncode == 1
    assert "while one is online" in export.stderr


@LAB
def test_a_paused_voter_is_replaced_and_the_server_may_restart(run: FoundedRun) -> None:
    server, auxiliary, ada = start_three_voters(run)

    run_json("pause", "--state", ada.state)
    ada.wait_for(events.NodeStopped)
    auxiliary.wait_for(events.VotersChanged, lambda event: event.round > ada.round and ada.id not in event.voters)
    run_json("resume", "--state", ada.state)

    # The run continues without the server, which takes part again after its restart.
    assert server.end(signal.SIGTERM) == 0, server.stderr
    ada.wait_for_round(server.round + 4)
    restarted = run.bootstrap()
    restarted.wait_for(events.RoundCommitted, lambda event: restarted.id in event.peers)
    assert_same_states(restarted, auxiliary, ada)


def interrupt_handover(peer: Peer) -> None:
    """Press Ctrl+C so that a voter begins to hand over its vote, and again until it gives that up and exits."""

    def interrupt_unless_cut_off() -> bool:
        has_ended = not peer.is_running  # before reading the output, so that no last line is missed
        if "the hand-over was cut off" in peer.output:
            return True
        assert not has_ended, peer.output
        peer.process.send_signal(signal.SIGINT)
        return False

    peer.process.send_signal(signal.SIGINT)
    peer.wait_for(events.HandOverBegan)
    wait_for("the effect of the second signal", interrupt_unless_cut_off)
    assert peer.end() == 0, peer.stderr


@LAB
def test_second_signal_interrupts_a_handover(run: FoundedRun) -> None:
    server, auxiliary, ada = start_three_voters(run)
    server_process = psutil.Process(server.pid)
    auxiliary_node = psutil.Process(auxiliary.child("swarm.node"))

    # No handover can succeed while the other voters are suspended or gone.
    server_process.suspend()
    auxiliary_node.suspend()
    interrupt_handover(ada)
    server_process.resume()
    interrupt_handover(server)
    auxiliary_node.resume()

    # The run continues once both are back.
    run.bootstrap()
    run.train("ada").wait_for(events.FirstCounted)


@LAB
@pytest.mark.parametrize(("hours", "warning"), [(5, "5.0 hours ahead"), (-5, "5.0 hours behind")])
def test_clock_that_is_hours_off_is_reported(
    run: FoundedRun, hours: int, warning: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.bootstrap()
    packages = run.folder / "site-packages"  # a node reads modules only from folders of this name
    packages.mkdir()
    shift_clock = f"import time\ntime.time = lambda now=time.time: now() + {3600 * hours}\n"
    (packages / "sitecustomize.py").write_text(shift_clock)
    monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", str(packages))

    ada = run.train("ada")
    wait_for("the peer's end or its state", lambda: not ada.is_running or bool(ada.events_of(events.StateReady)))

    assert warning in ada.output


@LAB
def test_the_only_voter_returns_without_its_state_folder_after_a_recovery(run: FoundedRun) -> None:
    server = run.bootstrap()
    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)

    server.kill()
    shutil.rmtree(server.state)
    restarted = run.bootstrap("--join", ada.address)
    restarted.wait_for_note("has lost its votes")

    invite_to_ada = run_json("invite", "--charter", ada.state / "charter.toml", "--address", ada.address)["invite"]
    run_json("run", "recover", invite_to_ada, "--identity", run.founder_key, "--anyway")
    restarted.wait_for_updates_of([ada.id])
    assert_same_states(restarted, ada)


def train_until_data_cap(run: FoundedRun, name: str) -> Peer:
    """Start a volunteer with a cap of 2 MB a month, and stop it once it reports that the cap is used up."""
    peer = run.train(name, "--monthly-gb", "0.002")
    wait_for("the pause", lambda: "of --monthly-gb are used up" in peer.stdout)
    assert peer.end(signal.SIGINT) == 0, peer.stderr
    return peer


@LAB
def test_peer_pauses_at_its_data_cap_even_after_a_restart(run: FoundedRun) -> None:
    run.bootstrap()
    run.train("ada").wait_for(events.FirstCounted)
    train_until_data_cap(run, "bo")

    restarted = train_until_data_cap(run, "bo")
    assert not restarted.events_of(events.NodeStarted), "it remembers its traffic, so it does not even connect"

    with_higher_cap = run.train("bo", "--monthly-gb", "1")
    with_higher_cap.wait_for(events.RoundCommitted)
