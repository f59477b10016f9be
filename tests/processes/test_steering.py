"""A founder steers a run of real peers, from its first round to its final model."""

import json
import shlex
import signal
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

from swarm import events
from swarm.clock import unix_s
from swarm.sovereignty.sessions import read_sessions
from tests.long import LAB
from tests.processes.commands import Peer, digests_by_round, run_in_process, run_json, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.processes.founded_run import FoundedRun


@LAB
def test_founder_sets_values_bans_a_peer_and_finishes_the_run(tmp_path: Path) -> None:
    with ExitStack() as stack:
        run = FoundedRun(tmp_path, stack)
        server = run.bootstrap()
        ada = run.train("ada")
        bo = run.train("bo")
        key = (run.invite, "--identity", tmp_path / "run-founder.key")
        for peer in (ada, bo):
            peer.wait_for(events.FirstCounted)
        wrong = run_in_process("run", "set", run.invite, "--identity", tmp_path / "run/bootstrap.key", "--days", 1)
        assert wrong.returncode == 1
        assert "is no member" in wrong.stderr

        result = run_json("run", "set", *key, "--inner-lr", 0.0005, "--days", 30)
        assert result["changes"]["training.inner_lr"]["new"] == 0.0005
        ada.wait_for(events.RulesInForce, lambda event: event.epoch == 1)

        unknown = run_in_process("run", "ban", *key, "0000")
        assert unknown.returncode == 2
        assert bo.id in unknown.stderr
        assert run_json("run", "ban", *key, f"…{bo.id[-8:]}", "--reason", "it sends noise")["banned"] == [bo.id]
        assert bo.end() == 1
        assert "banned it: it sends noise" in bo.stderr

        last = run_json("run", "finish", *key, "--rounds", 2)["last_round"]
        server.wait_for(events.RunEnded)
        assert run_json("export", run.invite, "--out", tmp_path / "at-once")["round"] == last
        assert server.end(signal.SIGTERM) == 0
        for peer in (ada, server):
            assert peer.end() == 0, peer.stderr
            assert f"the final model, of round {last}, is verified" in peer.stdout + peer.stderr
        weights = {(peer.state / "final-model/model.safetensors").read_bytes() for peer in (ada, server)}

        again = run.bootstrap()
        assert run_json("export", run.invite, "--out", tmp_path / "model")["round"] == last
        assert weights == {(tmp_path / "model/model.safetensors").read_bytes()}
        assert again.end(signal.SIGTERM) == 0
        assert again.round == last


@LAB
def test_a_running_volunteer_trains_on_more_text_at_the_new_rate(tmp_path: Path) -> None:
    """The volunteer has the built-in trainer."""
    for name, tokens in (("ada", ()), ("bo", ("--tokenizer", tmp_path / "ada/tokenizer"))):
        text = write_labelled_text(tmp_path / f"text-{name}", name) / "text.txt"
        text.write_text(20 * text.read_text())  # a shorter text holds nothing out
        run_json("corpus", "pack", text.parent, "--out", tmp_path / name, *tokens)
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL | {"max_position_embeddings": 256}))
    model = ("--config", tmp_path / "model.json", "--sequence-length", 32, "--round-seconds", 1)
    made = run_json("found", tmp_path / "run", "--name", "x", "--open", "--corpus", tmp_path / "ada", *model)
    with ExitStack() as stack:

        def start(name: str, command: str, *words: object) -> Peer:
            peer = Peer(tmp_path / name, *words, "--listen", LOOPBACK, subcommand=command)
            stack.callback(peer.kill)
            return peer

        server = start("server", *shlex.split(made["next"])[1:], "--json")
        invite = wait_for_bootstrap(server)["invite"]
        key = (invite, "--identity", tmp_path / "run-founder.key")
        volunteer = start("volunteer", "join", invite)
        volunteer.wait_for(events.FirstCounted)

        result = run_json("run", "set", *key, "--corpus", f"{tmp_path / 'bo'}=50%")
        old, new = result["changes"]["data.corpora"]["new"]
        assert (result["hosts"], old["share"], new["share"]) == (1, 0.5, 0.5)
        volunteer.wait_for(events.ShardReady, lambda event: event.corpus == new["name"])
        wait_for("steps on it", lambda: any(volunteer.state.glob(f"*/corpus-{new['digest'][:16]}/shards-trained.json")))
        assert {each.source for each in read_sessions(volunteer.state)[-1].data} == {old["name"], new["name"]}

        # At this rate no step changes a weight, so the base stands still.
        first = run_json("run", "set", *key, "--inner-lr", 1e-30)["from_round"]
        volunteer.wait_for_round(first + 6)
        digests = digests_by_round(volunteer)
        assert digests[first - 1] != digests[first - 2]
        assert digests[first + 6] == digests[first + 5]

        # The last record waits for the only trainer, which is off during the decay.
        assert volunteer.end(signal.SIGINT) == 0
        run_json("run", "set", *key, "--round-seconds", 60)
        last = run_json("run", "finish", *key, "--rounds", 2)["last_round"]
        server.wait_for(events.RoundEmpty, lambda event: event.round == last - 1)
        volunteer = start("volunteer", "join", invite)
        assert (volunteer.end(), server.end(signal.SIGTERM)) == (0, 0), volunteer.stderr
        assert [(each.round, each.is_final) for each in server.events_of(events.FinalLoss)] == [(last - 1, True)]
        server = start("server", *shlex.split(made["next"])[1:], "--json")
        latecomer = start("late", "join", wait_for_bootstrap(server)["invite"])
        assert latecomer.end() == 0, latecomer.stderr
        assert f"the final model, of round {last}," in latecomer.stdout, latecomer.stderr
        assert "is not here" not in server.stderr


@LAB
@pytest.mark.parametrize("is_in_time", [True, False])
def test_founder_can_extend_a_run_before_or_after_it_expires(is_in_time: bool, tmp_path: Path) -> None:
    """The founder extends the run before its days run out, or afterwards."""
    expires_s = unix_s() + 60
    with ExitStack() as stack:
        with patch("peers.founding.charter.unix_s", lambda: expires_s - 90 * 86_400):
            run = FoundedRun(tmp_path, stack)
        server = run.bootstrap()
        key = ("--identity", tmp_path / "run-founder.key")
        if is_in_time:
            run_json("run", "set", run.invite, *key, "--days", 1)
        wait_for("the first expiry", lambda: unix_s() > expires_s)
        assert server.end(signal.SIGTERM) == 0
        server = run.bootstrap()
        if not is_in_time:
            early = run.train("early")
            assert early.end() == 1
            assert "ended on" in early.stderr
            server.wait_for(events.Note, lambda event: "days have run out" in event.text)
            run_json("export", run.invite, "--out", tmp_path / "model", "--round", 0)
            run_json("run", "set", run.invite, *key, "--days", 1)
        run.train("ada").wait_for(events.FirstCounted)
