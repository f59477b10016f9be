"""Tests how a founder steers a run of real peers with `tapestry run set`, `trust`, `ban` and `finish`.

Starting a run is slow, so each test takes one run through several steps.
"""

import signal
import tomllib
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import tomli_w

from swarm import events
from swarm.clock import unix_s
from swarm.sovereignty.sessions import read_sessions
from swarm.storage.name_registry import load_names
from tests.long import LAB
from tests.processes.commands import Peer, digests_by_round, run_in_process, run_json, wait_for
from tests.processes.credentials import DAY_S, write_labelled_text
from tests.processes.founded_run import FoundedRun

DEFAULT_RUN_DAYS = 90


def steer(run: FoundedRun, action: str, *options: object) -> dict[str, Any]:
    """Run `tapestry run ACTION` with the founder's key, and return its report."""
    return run_json("run", action, run.invite, "--identity", run.founder_key, *options)


@LAB
def test_founder_sets_values_bans_a_peer_and_finishes_the_run(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup)
    server = run.bootstrap()
    ada = run.train("ada")
    bo = run.train("bo")
    for peer in (ada, bo):
        peer.wait_for(events.FirstCounted)

    # The founder's key can change the rules, and the server's key cannot.
    by_server = run_in_process("run", "set", run.invite, "--identity", run.server_key, "--days", 1)
    assert by_server.returncode == 1
    assert "is no member" in by_server.stderr
    changes = steer(run, "set", "--inner-lr", 0.0005, "--days", 30)["changes"]
    assert changes["training.inner_lr"]["new"] == 0.0005
    ada.wait_for(events.RulesInForce, lambda event: event.epoch == 1)
    to_edit = run_in_process("charter", "show", run.charter, "--toml", "--invite", run.invite)
    assert "inner_lr = 0.0005" in to_edit.stdout
    assert "which is the run's newest" in to_edit.stderr

    # Banning an unknown peer lists the known ones. A ban by the shortened id ends bo, who is told the reason.
    unknown_peer = run_in_process("run", "ban", run.invite, "--identity", run.founder_key, "0000")
    assert unknown_peer.returncode == 2
    assert bo.id in unknown_peer.stderr
    assert steer(run, "ban", f"…{bo.id[-8:]}", "--reason", "it sends noise")["banned"] == [bo.id]
    assert bo.end() == 1
    assert "banned it: it sends noise" in bo.stderr

    # Once the run has finished, ada ends by herself, and the server stays to hand out the model.
    last_round = steer(run, "finish", "--rounds", 2)["last_round"]
    server.wait_for(events.RunEnded)
    assert run_json("export", run.invite, "--out", tmp_path / "at-once")["round"] == last_round
    assert server.end(signal.SIGTERM) == 0
    assert ada.end() == 0, ada.stderr
    for peer in (ada, server):
        assert f"the final model, of round {last_round}, is verified" in peer.output
    final_weights = {(peer.state / "final-model/model.safetensors").read_bytes() for peer in (ada, server)}

    # After a restart, the server hands out the same model and begins no further round.
    restarted = run.bootstrap()
    assert run_json("export", run.invite, "--out", tmp_path / "model")["round"] == last_round
    assert final_weights == {(tmp_path / "model/model.safetensors").read_bytes()}
    assert restarted.end(signal.SIGTERM) == 0
    assert restarted.round == last_round


@LAB
def test_founder_of_a_public_run_trusts_a_running_and_a_stopped_volunteer(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup, is_public=True)
    server = run.bootstrap()
    ada = run.train("ada", "--name", "ada")
    bo = run.train("bo", "--name", "bo")
    for peer in (ada, bo):
        peer.wait_for(events.FirstCounted)
    wait_for("both names at the server", lambda: len(load_names(server.state)) == 2)
    assert bo.end(signal.SIGINT) == 0

    assert steer(run, "trust", "ada")["peer_id"] == ada.id
    assert not steer(run, "trust", "bo")["delivered"]
    bo = run.train("bo")
    voters = server.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3).voters
    assert {ada.id, bo.id} < set(voters)

    # The two volunteers go on without the server, and a restarted one still has its passport.
    server.kill()
    ada.wait_for_round(ada.round + 2)
    assert bo.end(signal.SIGINT) == 0
    assert run.train("bo").wait_for(events.NodeStarted).member == "founder"


@LAB
def test_closing_a_run_hides_its_rounds_from_strangers_until_it_is_opened(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup)
    server = run.bootstrap()
    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)
    server.wait_for_round(1)

    def stranger_sees_rounds() -> bool:
        return bool(run_json("watch", run.invite, "--once")["rounds"])

    assert stranger_sees_rounds()

    steer(run, "set", "--closed")
    ada.end()
    assert not stranger_sees_rounds()

    steer(run, "set", "--open")
    wait_for("the rounds to be shown again", stranger_sees_rounds)


def pack_corpus(folder: Path, name: str, *options: object) -> Path:
    """Pack made-up text into the corpus `folder/name`."""
    data = write_labelled_text(folder / f"text-{name}", name)
    text = data / "text.txt"
    text.write_text(20 * text.read_text())  # of a shorter text, nothing would be held out
    run_json("corpus", "pack", data, "--out", folder / name, *options)
    return folder / name


def check_adding_a_corpus(run: FoundedRun, volunteer: Peer, corpus: Path) -> None:
    """Add a second corpus with half of the weight, and check that the running volunteer trains on both."""
    report = steer(run, "set", "--corpus", f"{corpus}=50%")

    old, new = report["changes"]["data.corpora"]["new"]
    assert report["hosts"] == 1
    assert old["share"] == new["share"] == 0.5
    volunteer.wait_for(events.ShardReady, lambda event: event.corpus == new["name"])
    progress_file = f"*/corpus-{new['digest'][:16]}/shards-trained.json"
    wait_for("steps on the new corpus", lambda: any(volunteer.state.glob(progress_file)))
    assert {data.source for data in read_sessions(volunteer.state)[-1].data} == {old["name"], new["name"]}
    volunteer.wait_for(events.BaseScored, lambda event: event.dataset == new["name"])


def remove_corpora(run: FoundedRun) -> None:
    """Amend the charter so that it names no corpus."""
    edited = run.folder / "edited.toml"
    amendment = run.folder / "removal.json"
    charter = tomllib.loads(run_in_process("charter", "show", run.charter, "--toml", "--invite", run.invite).stdout)
    charter["data"]["corpora"] = []
    edited.write_text(tomli_w.dumps(charter))
    drafting = ("--charter", run.charter, "--invite", run.invite, "--to", edited, "--reason", "its licence has ended")
    run_json("charter", "amend", "new", amendment, *drafting)
    run_json("run", "sign", run.invite, amendment, "--identity", run.founder_key, "--yes")


@LAB
def test_the_built_in_trainer_stops_on_a_removed_corpus_and_continues_on_a_new_one(
    cleanup: ExitStack, tmp_path: Path
) -> None:
    first_corpus = pack_corpus(tmp_path, "ada")
    second_corpus = pack_corpus(tmp_path, "bo", "--tokenizer", first_corpus / "tokenizer")
    run = FoundedRun(
        tmp_path, cleanup, "--corpus", first_corpus, "--sequence-length", 32, "--keep-training", "--round-seconds", 2
    )
    run.bootstrap()
    volunteer = run.join("volunteer")
    volunteer.wait_for(events.FirstCounted)

    remove_corpora(run)
    volunteer.wait_for_note("the run has removed the text")
    volunteer.wait_for_note("the trainer waits until the run provides other text")
    wait_for("the deletion", lambda: not any(volunteer.state.glob("corpora/*/")))

    first_round = steer(run, "set", "--corpus", second_corpus)["from_round"]
    volunteer.wait_for(events.UpdateReady, lambda event: event.round >= first_round and event.tokens > 0)
    volunteer.wait_for_own_update(after_round=first_round + 1)
    assert volunteer.end(signal.SIGINT) == 0


def check_changing_the_rate(run: FoundedRun, volunteer: Peer) -> None:
    """Set a learning rate at which no step changes a weight, and check that the model stops changing."""
    change_round = steer(run, "set", "--inner-lr", 1e-30)["from_round"]

    settled_round = change_round + 6  # leaves time for what was trained at the old rate to be applied
    volunteer.wait_for_round(settled_round)
    digests = digests_by_round(volunteer)
    assert digests[change_round - 1] != digests[change_round - 2]
    assert digests[settled_round] == digests[settled_round - 1]


def check_finishing_while_the_trainer_is_away(run: FoundedRun, server: Peer, volunteer: Peer) -> int:
    """Check that the last round waits for the only trainer to return and score the model. Return that round."""
    assert volunteer.end(signal.SIGINT) == 0
    steer(run, "set", "--round-seconds", 60)  # so that the last round waits long enough
    last_round = steer(run, "finish", "--rounds", 2)["last_round"]
    server.wait_for(events.RoundEmpty, lambda event: event.round == last_round - 1)

    returned = run.join("volunteer")

    assert returned.end() == 0, returned.stderr
    assert server.end(signal.SIGTERM) == 0
    (final_loss,) = server.events_of(events.FinalLoss)
    assert final_loss.round == last_round - 1
    assert final_loss.is_final
    return last_round


def check_joining_after_the_end(run: FoundedRun, last_round: int) -> None:
    """Restart the server of the finished run, and check that a latecomer gets the final model."""
    server = run.bootstrap()

    latecomer = run.join("late")

    assert latecomer.end() == 0, latecomer.stderr
    assert f"the final model, of round {last_round}," in latecomer.stdout, latecomer.stderr
    assert "is not here" not in server.stderr, "the restarted server must find both corpora"


@LAB
def test_the_built_in_trainer_follows_a_new_corpus_a_new_rate_and_the_finish(
    cleanup: ExitStack, tmp_path: Path
) -> None:
    first_corpus = pack_corpus(tmp_path, "ada")
    second_corpus = pack_corpus(tmp_path, "bo", "--tokenizer", first_corpus / "tokenizer")
    run = FoundedRun(
        tmp_path, cleanup, "--corpus", first_corpus, "--sequence-length", 32, "--keep-training", "--round-seconds", 1
    )
    server = run.bootstrap()
    volunteer = run.join("volunteer")
    volunteer.wait_for(events.FirstCounted)

    check_adding_a_corpus(run, volunteer, second_corpus)
    check_changing_the_rate(run, volunteer)
    last_round = check_finishing_while_the_trainer_is_away(run, server, volunteer)
    check_joining_after_the_end(run, last_round)


@LAB
@pytest.mark.parametrize("when", ["before", "after"])
def test_founder_can_extend_a_run_before_or_after_it_expires(when: str, cleanup: ExitStack, tmp_path: Path) -> None:
    # Date the charter back, so that it expires in a minute.
    expires_s = unix_s() + 60
    with patch("peers.founding.charter.unix_s", lambda: expires_s - DEFAULT_RUN_DAYS * DAY_S):
        run = FoundedRun(tmp_path, cleanup)
    server = run.bootstrap()

    if when == "before":
        steer(run, "set", "--days", 1)
    wait_for("the original expiry", lambda: unix_s() > expires_s)
    assert server.end(signal.SIGTERM) == 0
    restarted = run.bootstrap()

    if when == "after":
        # The expired run refuses trainers, but still hands out its model and accepts the extension.
        refused = run.train("early")
        assert refused.end() == 1
        assert "ended on" in refused.stderr
        restarted.wait_for_note("days have run out")
        run_json("export", run.invite, "--out", tmp_path / "model", "--round", 0)
        steer(run, "set", "--days", 1)

    run.train("ada").wait_for(events.FirstCounted)
