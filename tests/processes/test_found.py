"""Tests starting a run from nothing with `found`, `bootstrap` and `join`, using the commands that they print."""

import json
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from swarm import events
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.storage.name_registry import load_names
from tests.long import LAB
from tests.processes.commands import ENVIRONMENT, Peer, digests_by_round, run_in_process, run_json, wait_for
from tests.processes.founded_run import FoundedRun


@pytest.fixture
def run(tmp_path: Path) -> Iterator[FoundedRun]:
    with ExitStack() as stack:
        yield FoundedRun(tmp_path, stack)


def three_vote(run: FoundedRun) -> tuple[Peer, Peer, Peer]:
    server = run.bootstrap()
    helper = run.join("helper", "--no-trainer")
    trainer = run.train("ada")
    for peer in (server, helper, trainer):
        peer.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
    return server, helper, trainer


@LAB
def test_a_server_with_the_founders_passport_is_the_members_auxiliary_peer(run: FoundedRun) -> None:
    """The passport comes as a file. test_second_server.py has the usual way."""
    key, passport, founder = (run.folder / name for name in ("second.key", "second.pass", "run-founder.key"))
    named = ("--peer", run_json("keys", "new", key)["peer_id"], "--jurisdiction", "DE")
    run_json(
        "passport", "issue", passport, "--charter", run.folder / "run" / "charter.toml", "--identity", founder, *named
    )
    first = run.bootstrap()
    second = run.join("second", "--no-trainer", "--identity", key, "--passport", passport)
    ada = run.train("ada")
    second.wait_for(events.RoundCommitted, lambda committed: len(committed.peers) == 3)
    members = [peer.events_of(events.NodeStarted)[0].member for peer in (first, second, ada)]
    assert members[0] == members[1] != members[2]
    assert second.events_of(events.NodeStarted)[0].is_auxiliary


def test_volunteers_who_take_turns_train_one_model(run: FoundedRun) -> None:
    server, helper, ada = three_vote(run)
    assert "only one peer votes, this machine" in server.stderr
    assert not (run.folder / "run" / OPENING_KEY_NAME).exists()
    for pid in (server.pid, helper.pid, helper.child("swarm.node")):
        assert not any("libtorch" in each.path for each in psutil.Process(pid).memory_maps())
    ada.wait_for(events.FirstCounted)
    assert ada.end(signal.SIGINT) == 0, ada.stderr
    assert "hands its vote over" in ada.stdout, ada.stderr
    assert helper.end(signal.SIGTERM) == 0, helper.stderr

    bo = run.train("bo", "--name", "attic <pc>", "--jurisdiction", "Brazil")
    bo.wait_for(events.FirstCounted)
    wait_for("bo's name", lambda: any(sealed.author == bo.id for sealed in load_names(server.state)))
    assert 'work done and name "attic <pc>"' in bo.stdout
    assert bo.events_of(events.StateReady)[0].round >= ada.round > 0
    assert bo.end(signal.SIGTERM) == 0, bo.stderr
    made = run_json("export", run.invite, "--out", run.folder / "model")
    digests = digests_by_round(server, helper, ada, bo)
    assert all(len(found) == 1 for found in digests.values())
    assert made["round"] >= bo.round
    assert {made["state_digest"]} in digests.values()
    for number, source in enumerate((server.state, run.invite)):
        out = run.folder / f"page-{number}"
        run_json("page", source, "--out", out, "--state", run.folder / "page-state")
        shown = json.loads((out / "page.json").read_text())
        credit = {each["peer"]: (each["name"], each["country"]) for each in shown["credit"]}
        assert credit.keys() == {ada.id, bo.id}
        assert credit[bo.id] == ("attic <pc>", "BR")
        assert shown["invite"] == run.invite
        assert shown["tokens"] > 0
    assert server.end(signal.SIGINT) == 0, server.stderr


def test_a_plain_node_lets_the_first_peer_begin_and_remembers_its_rounds(run: FoundedRun) -> None:
    server = run.bootstrap("--plain")
    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)
    wait_for("the end of the opening", lambda: not (run.folder / "run" / OPENING_KEY_NAME).exists())
    wait_for("a record", lambda: any((server.state / "records").iterdir()))
    assert not list((server.state / "snapshots").iterdir())
    assert ada.end(signal.SIGTERM) == 0, ada.stderr
    refused = run_in_process("export", run.invite, "--out", run.folder / "model")
    assert refused.returncode == 1
    assert "while one is online" in refused.stderr


@LAB
def test_a_paused_voter_is_replaced_and_the_server_may_restart(run: FoundedRun) -> None:
    server, helper, ada = three_vote(run)
    run_json("pause", "--state", ada.state)
    ada.wait_for(events.NodeStopped)
    helper.wait_for(events.VotersChanged, lambda event: event.round > ada.round and ada.id not in event.voters)
    run_json("resume", "--state", ada.state)
    assert server.end(signal.SIGTERM) == 0, server.stderr
    ada.wait_for_round(server.round + 4)
    again = run.bootstrap()
    again.wait_for(events.RoundCommitted, lambda event: again.id in event.peers)
    assert all(len(found) == 1 for found in digests_by_round(again, helper, ada).values())


@LAB
def test_second_signal_interrupts_a_handover(run: FoundedRun) -> None:
    server, helper, ada = three_vote(run)
    for frozen in (server.pid, helper.child("swarm.node")):
        psutil.Process(frozen).suspend()
    interrupt_twice(ada)
    psutil.Process(server.pid).resume()
    interrupt_twice(server)
    psutil.Process(helper.child("swarm.node")).resume()
    run.bootstrap()
    run.train("ada").wait_for(events.FirstCounted)


@LAB
@pytest.mark.parametrize(("hours", "words"), [(5, "5.0 hours ahead"), (-5, "5.0 hours behind")])
def test_clock_that_is_hours_off_is_reported(
    run: FoundedRun, hours: int, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.bootstrap()
    (site := run.folder / "site-packages").mkdir()  # a node reads modules only from folders of this name
    (site / "sitecustomize.py").write_text(f"import time\ntime.time = lambda now=time.time: now() + {3600 * hours}\n")
    monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", str(site))
    ada = run.train("ada")
    wait_for("the end, or the state", lambda: not ada.is_running or bool(ada.events_of(events.StateReady)))
    assert words in ada.stdout + ada.stderr


def interrupt_twice(peer: Peer) -> None:
    def is_cut_off() -> bool:
        has_ended = not peer.is_running
        if "the hand-over was cut off" in peer.stdout + peer.stderr:
            return True
        assert not has_ended, peer.stdout + peer.stderr
        peer.process.send_signal(signal.SIGINT)
        return False

    peer.process.send_signal(signal.SIGINT)
    peer.wait_for(events.HandOverBegan)
    wait_for("the second signal", is_cut_off)
    assert peer.end() == 0, peer.stderr


@LAB
def test_the_only_voter_returns_without_its_state_folder_after_a_recovery(run: FoundedRun) -> None:
    server = run.bootstrap()
    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)
    server.kill()
    shutil.rmtree(server.state)
    again = run.bootstrap("--join", ada.address)
    again.wait_for(events.Note, lambda event: "has lost its votes" in event.text)
    invite = run_json("invite", "--charter", ada.state / "charter.toml", "--address", ada.address)["invite"]
    run_json("run", "recover", invite, "--identity", run.folder / "run-founder.key", "--anyway")
    again.wait_for(events.RoundCommitted, lambda event: ada.id in event.contributors)
    assert all(len(found) == 1 for found in digests_by_round(again, ada).values())


@LAB
def test_peer_pauses_at_its_data_cap_even_after_a_restart(run: FoundedRun) -> None:
    run.bootstrap()
    run.train("ada").wait_for(events.FirstCounted)
    for _ in range(2):
        bo = run.train("bo", "--monthly-gb", "0.002")
        wait_for("the rest", lambda bo=bo: "of --monthly-gb are used up" in bo.stdout)
        assert bo.end(signal.SIGINT) == 0, bo.stderr
    assert not bo.events_of(events.NodeStarted)
    run.train("bo", "--monthly-gb", "1").wait_for(events.RoundCommitted)
