"""Tests withdrawing a data set from a real peer: the report, the restart that it suggests, and the resumed run."""

import json
import shlex
from pathlib import Path

from swarm import events
from swarm.identity.key import Identity
from swarm.sovereignty.sessions import read_sessions
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text

POLICY = "version = 2\n"
DATASET = """
[[dataset]]
name = "{name}"
files = ["{name}.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""


def label(data: Path, *names: str) -> None:
    (data / "policy.toml").write_text(POLICY + "".join(DATASET.format(name=name) for name in names))


def found_run(folder: Path) -> Path:
    """An open run of one peer, signed by its founder."""
    (folder / "model.json").write_text(json.dumps(TINY_MODEL))
    for name in ("founder", "peer"):
        Identity.generate().save(folder / f"{name}.key")
    founder, peer = (Identity.load(folder / f"{name}.key").peer_id for name in ("founder", "peer"))
    charter = folder / "run.toml"
    argv = ["--config", folder / "model.json", "--open", "--name", "letters", "--region", "eu=DE"]
    argv += ["--min-contributors", 1, "--founder", founder, "--inner-steps", 2, "--genesis", peer]
    argv += ["--batch-size", 1, "--sequence-length", 32]
    run_json("charter", "new", charter, *argv)
    run_json("charter", "sign", charter, "--identity", folder / "founder.key")
    return charter


def report(state: Path) -> dict:
    return run_json("audit", "withdraw", "letters", "--state", state)


def test_run_resumes_from_the_last_clean_base_without_the_withdrawn_data(tmp_path: Path) -> None:
    charter = found_run(tmp_path)
    data = write_labelled_text(tmp_path / "data", "letters")
    state = tmp_path / "state"
    (text,) = data.glob("*.txt")
    for name in ("manuals", "letters"):
        (data / f"{name}.txt").write_bytes(text.read_bytes() + name.encode())
    text.unlink()
    bootstrap = RunningCommand("bootstrap", "--charter", charter, "--state", tmp_path / "b", "--listen", LOOPBACK)
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        argv = ("--join", bootstrap.stdout.splitlines()[0], "--identity", tmp_path / "peer.key", "--data", data)
        argv = (*argv, "--listen", LOOPBACK, "--jurisdiction", "DE")
        label(data, "manuals", "letters")
        assert Peer(state, *argv, "--max-rounds", 3, *STAND_IN_TRAINER).end() == 0
        found = report(state)
        assert (found["rounds"], found["last_clean"]["round"], found["faults"]) == ([1, 2, 3], 0, [])
        assert str(state / "snapshots" / f"{3:09d}") in found["copies"]
        assert found["restart"]["round"] == 0
        new = shlex.split(found["restart"]["command"])[1:]
        new[new.index("restart.json")] = str(tmp_path / "restart.json")
        run_json(*new)
        sign = ("charter", "restart", "sign", tmp_path / "restart.json", "--charter", charter)
        run_json(*sign, "--identity", tmp_path / "founder.key")
        label(data, "manuals")
        (data / "letters.txt").unlink()
        peer = Peer(state, *argv, *STAND_IN_TRAINER, "--max-rounds", 4, "--restart", tmp_path / "restart.json")
        assert peer.end() == 0, peer.stderr
    finally:
        bootstrap.process.kill()
        bootstrap.end()
    (switched,) = peer.events_of(events.ChainSwitched)
    assert (switched.from_round, switched.to_round) == (3, 0)
    assert [event.round for event in peer.events_of(events.RoundCommitted)] == [1, 2, 3, 4]
    assert any("(letters) is dropped" in note.text for note in peer.events_of(events.Note))
    assert [len(session.data) for session in read_sessions(state)] == [2, 1]
    again = report(state)
    assert (again["rounds"], again["last_clean"]["round"]) == ([], 4)
