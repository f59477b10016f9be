"""A founder steers a run of real peers, from its first round to its final model."""

import json
import shlex
import signal
from contextlib import ExitStack
from pathlib import Path

from swarm import events
from swarm.sovereignty.trained import read_sessions
from tests.long import LAB
from tests.processes.conftest import LOOPBACK
from tests.processes.papers import MODEL, write_data
from tests.processes.processes import Peer, done, entrance_of, in_process, wait_for
from tests.processes.test_found import Founded


def test_set_ban_and_finish(tmp_path: Path) -> None:
    with ExitStack() as stack:
        run = Founded(tmp_path, stack)
        server, ada, bo = run.bootstrap(), run.train("ada"), run.train("bo")
        key = (run.invite, "--identity", tmp_path / "run-founder.key")
        for peer in (ada, bo):
            peer.wait_for(events.FirstCounted)
        wrong = in_process("run", "set", run.invite, "--identity", tmp_path / "run/bootstrap.key", "--days", 1)
        assert wrong.returncode == 1 and "is no member" in wrong.stderr

        said = done("run", "set", *key, "--inner-lr", 0.0005, "--days", 30)
        assert said["changes"]["training.inner_lr"]["new"] == 0.0005
        ada.wait_for(events.RulesInForce, lambda event: event.epoch == 1)

        unknown = in_process("run", "ban", *key, "0000")
        assert unknown.returncode == 2 and bo.id in unknown.stderr
        assert done("run", "ban", *key, f"…{bo.id[-8:]}", "--reason", "it sends noise")["banned"] == [bo.id]
        assert bo.end() == 1 and "banned it: it sends noise" in bo.stderr

        last = done("run", "finish", *key, "--rounds", 2)["last_round"]
        for peer in (ada, server):
            assert peer.end() == 0, peer.stderr
            assert f"the final model, of round {last}, is verified" in peer.stdout + peer.stderr
        weights = {(peer.state / "final-model/model.safetensors").read_bytes() for peer in (ada, server)}

        again = run.bootstrap()
        assert done("export", run.invite, "--out", tmp_path / "model")["round"] == last
        assert weights == {(tmp_path / "model/model.safetensors").read_bytes()}
        assert again.end(signal.SIGTERM) == 0 and again.round == last


@LAB
def test_a_running_volunteer_trains_on_more_text_at_the_new_rate(tmp_path: Path) -> None:
    """The volunteer has the built-in trainer."""
    for name, tokens in (("ada", ()), ("bo", ("--tokenizer", tmp_path / "ada/tokenizer"))):
        done("corpus", "pack", write_data(tmp_path / f"text-{name}", name), "--out", tmp_path / name, *tokens)
    (tmp_path / "model.json").write_text(json.dumps(MODEL | {"max_position_embeddings": 256}))
    model = ("--config", tmp_path / "model.json", "--sequence-length", 32, "--round-seconds", 1)
    made = done("found", tmp_path / "run", "--name", "x", "--open", "--corpus", tmp_path / "ada", *model)
    with ExitStack() as stack:

        def start(name: str, command: str, *words: object) -> Peer:
            peer = Peer(tmp_path / name, *words, "--listen", LOOPBACK, by=command)
            stack.callback(peer.kill)
            return peer

        server = start("server", *shlex.split(made["next"])[1:], "--json")
        invite = entrance_of(server)["invite"]
        key, volunteer = (invite, "--identity", tmp_path / "run-founder.key"), start("volunteer", "join", invite)
        volunteer.wait_for(events.FirstCounted)

        said = done("run", "set", *key, "--corpus", f"{tmp_path / 'bo'}=50%")
        old, new = said["changes"]["data.corpora"]["new"]
        assert (said["hosts"], old["share"], new["share"]) == (1, 0.5, 0.5)
        volunteer.wait_for(events.ShardReady, lambda event: event.corpus == new["name"])
        wait_for("steps on it", lambda: any(volunteer.state.glob(f"*/corpus-{new['digest'][:16]}/shards-trained.json")))
        assert {each.source for each in read_sessions(volunteer.state)[-1].data} == {old["name"], new["name"]}

        # At this rate no step changes a weight, so the base stands still.
        first = done("run", "set", *key, "--inner-lr", 1e-30)["from_round"] + 8
        volunteer.wait_for_round(first + 2)
        losses = [event.loss for event in volunteer.happened(events.HeldOutLoss)]
        late = {event.loss for event in volunteer.happened(events.HeldOutLoss) if event.round >= first}
        assert len(late) == 1 < len(set(losses))

        last = done("run", "finish", *key, "--now")["last_round"]
        assert (volunteer.end(), server.end()) == (0, 0), volunteer.stderr
        server = start("server", *shlex.split(made["next"])[1:], "--json")
        late_comer = start("late", "join", entrance_of(server)["invite"])
        assert late_comer.end() == 0 and f"the final model, of round {last}," in late_comer.stdout, late_comer.stderr
        assert "is not here" not in server.stderr
