"""Writes the runs that `stored_runs.py` describes, with the commands of this commit: part of `make released`.

python -m tests.compat.released.write_runs [KIND ...]
"""

import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from swarm import events
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.compat.released.stored_runs import CHARTER, INVITE, JOB, RUNS, SERVER, SUFFIX, StoredRun, relink
from tests.compat.released.write_governed import write_governed
from tests.compat.released.writing import (
    BOOTSTRAP,
    DAYS,
    MODEL,
    STEPS,
    commit_at_work,
    end,
    invite_founders,
    pack,
    save_commands,
    write_member_data,
)
from tests.paths import ROOT
from tests.processes.commands import ENVIRONMENT, LIMIT_S, Peer, is_alive, run_json, wait_for, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

FOUND = ("found", "run", "--open", "--keep-training", "--days", DAYS, "--round-seconds", 1, *STEPS)
JOIN = ["join", INVITE, "--yes", "--jurisdiction", "DE"]
COUNTRIES = {"ada": "DE", "bo": "FR", "cy": "JP"}


def main() -> None:
    commit = commit_at_work()
    RUNS.mkdir(exist_ok=True)
    for kind in sys.argv[1:] or WRITERS:
        archive = RUNS / f"{commit}-{kind}{SUFFIX}"
        # Peers write the names of their folders into files. This name says nothing about this machine.
        with tempfile.TemporaryDirectory(dir="/tmp", prefix="release-") as name:
            for environment in (os.environ, ENVIRONMENT):
                environment["TAPESTRY_RECORD_CACHE"] = str(Path(name, "records"))
            folder = Path(name, kind)
            folder.mkdir()
            with contextlib.chdir(folder):
                write_reports(WRITERS[kind]())
            relink(folder, lambda link: os.path.relpath(link.resolve(), link.parent))
            pack(folder, Path(name, archive.name))
            shutil.copyfile(Path(name, archive.name), archive)
        print(f"{archive} has {archive.stat().st_size:,} bytes")


def write_found() -> StoredRun:
    """Write an open run with a corpus and two volunteers, whose founder changes the learning rate once."""
    tapestry("corpus", "pack", write_labelled_text(Path("text"), "all"), "--out", "corpus", "--vocabulary", 300)
    Path("model.json").write_text(json.dumps(MODEL))
    tapestry(*FOUND, "--name", "found", "--config", "model.json", "--corpus", "corpus")
    write_labelled_text(Path("ada-data"), "ada")
    stored = save_commands(
        {
            SERVER: [*BOOTSTRAP, "--corpus", "corpus"],
            "ada": [*JOIN, "--data", "ada-data"],
            "bo": [*JOIN, "--name", "bo"],
        }
    )
    with stored.running() as peers:
        server = peers[SERVER]
        server.wait_for(events.RoundCommitted, lambda event: len(event.contributors) == 2)
        server.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
        tapestry(
            "run", "set", wait_for_bootstrap(server)["invite"], "--identity", "run-founder.key", "--inner-lr", 0.001
        )
        for peer in peers.values():
            peer.wait_for(events.RulesInForce, lambda event: event.epoch == 1)
        server.wait_for_round(server.round + 2)
        end(peers["bo"], peers["ada"], server)
    return stored


def write_secure() -> StoredRun:
    """Write a run of three members with secure sums, in which cy is killed right after a vote."""
    for folder in ("keys", "run"):
        Path(folder).mkdir()
    Path("model.json").write_text(json.dumps(MODEL))
    argv = ["--name", "secure", "--config", "model.json", "--aggregation", "secure_sum", "--mask-across-regions"]
    ids: dict[str, str] = {}
    for name, country in COUNTRIES.items():
        member = tapestry("keys", "new", f"keys/{name}-member.key").strip()
        ids[name] = tapestry("keys", "new", f"keys/{name}.key").strip()
        argv += ["--region", f"{country.lower()}={country}", "--member", f"{name}={member}"]
        argv += ["--genesis", f"{name}={ids[name]}"]
    tapestry("charter", "new", CHARTER, *argv, *STEPS, "--valid-days", DAYS)
    for name in COUNTRIES:
        tapestry("charter", "sign", CHARTER, "--identity", f"keys/{name}-member.key")
    commands = {SERVER: BOOTSTRAP}
    for name, country in COUNTRIES.items():
        passport_options = ("--identity", f"keys/{name}-member.key", "--peer", ids[name], "--jurisdiction", country)
        tapestry("passport", "issue", f"keys/{name}.pass", "--charter", CHARTER, *passport_options)
        write_member_data(name, country)
        own = ["--identity", f"keys/{name}.key", "--passport", f"keys/{name}.pass", "--data", f"{name}-data"]
        commands[name] = ["peer", "--join", INVITE, *own]
    stored = save_commands(commands)
    with stored.running() as peers:
        peers["cy"].wait_for_round(3)
        kill_after_a_vote(peers["cy"])
        end(peers["bo"], peers["ada"], peers[SERVER])
    return stored


def write_adapter() -> StoredRun:
    """Write an open run in which one volunteer trains a LoRA adapter."""
    tapestry(*FOUND, "--name", "adapter", "--adopt", write_llama_checkpoint(Path("model")), "--lora", 4)
    write_labelled_text(Path("ada-data"), "ada")
    stored = save_commands({SERVER: BOOTSTRAP, "ada": [*JOIN, "--data", "ada-data"]})
    with stored.running() as peers:
        peers["ada"].wait_for(events.FirstCounted)
        peers["ada"].wait_for_round(peers["ada"].round + 3)
        end(peers["ada"], peers[SERVER])
    return stored


def write_consortium() -> StoredRun:
    """Write a run of three members who join by invitation."""
    Path("model.json").write_text(json.dumps(MODEL))
    members = [f"--member={name}={country}" for name, country in COUNTRIES.items()]
    tapestry(
        "found", "run", "--name", "consortium", "--config", "model.json", "--secure", "--days", DAYS, *members, *STEPS
    )
    stored = invite_founders(COUNTRIES, port=31410)
    with stored.running() as peers:
        for name in COUNTRIES:
            peers[name].wait_for_round(3)
        end(*reversed(peers.values()))
    return stored


def write_gateway() -> StoredRun:
    """Write an open run in which a cluster's job of one rank trains through a gateway."""
    Path("model.json").write_text(json.dumps(MODEL))
    tapestry(*FOUND, "--name", "gateway", "--config", "model.json", "--peers", 1, "--tflops", 0.05, "--warmup-steps", 1)
    write_labelled_text(Path("text"), "ada")
    Path("policy").mkdir()
    Path("text/policy.toml").rename("policy/policy.toml")
    # A cluster keeps its own copy of the job's code, which an upgrade of the gateway does not replace.
    shutil.copytree(ROOT / "peers/cluster", "cluster", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "examples/cluster_job.py", ".")
    torchrun = ["-B", "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "1"]
    job = ["cluster_job.py", "shared", "--config", "shared/model/config.json", "--text", "text"]
    Path(JOB).write_text(json.dumps([*torchrun, *job]))
    stored = save_commands({SERVER: BOOTSTRAP, "ada": [*JOIN, "--cluster", "shared", "--data", "policy"]})
    with stored.running() as peers:
        peers["ada"].wait_for(events.FirstCounted)
        peers["ada"].wait_for_round(peers["ada"].round + 3)
        end(peers["ada"], peers[SERVER])
    shutil.rmtree("cluster/__pycache__", ignore_errors=True)
    return stored


WRITERS = {
    "found": write_found,
    "secure": write_secure,
    "adapter": write_adapter,
    "consortium": write_consortium,
    "gateway": write_gateway,
    "governed": write_governed,
}


def kill_after_a_vote(peer: Peer) -> None:
    """Kill a peer between its vote and the round's record. That window lasts milliseconds, so this polls often."""
    node = peer.child("swarm.node")
    until_s = time.monotonic() + LIMIT_S
    while True:
        assert time.monotonic() < until_s, "the peer was never seen between a vote and its record"
        if has_an_open_vote(peer.state):
            os.kill(node, signal.SIGSTOP)
            time.sleep(0.05)  # a write that has begun ends first
            if has_an_open_vote(peer.state) and not any(peer.state.rglob("*.new")):
                break
            os.kill(node, signal.SIGCONT)
        time.sleep(0.0005)
    peer.kill()
    with contextlib.suppress(ProcessLookupError):
        os.kill(node, signal.SIGKILL)
    wait_for("the end of the node", lambda: not is_alive(node))
    assert has_an_open_vote(peer.state)


def has_an_open_vote(state: Path) -> bool:
    """Return whether a peer has voted in a round for which it has no record yet."""
    voter = Acceptor(DiskStore(state, read_only=True)).state
    return voter.accepted is not None and not (state / "records" / f"{voter.round:09d}").exists()


def write_reports(stored: StoredRun) -> None:
    """Keep the release's reports about its own files, and one signed export."""
    expected = {"charter": run_json("charter", "verify", CHARTER), "audit": {}, "export": {}}
    for state in (*stored.peers, *stored.shut_out):
        expected["audit"][state] = run_json("audit", "verify", state)
    for state in stored.peers:
        expected["export"][state] = run_json("export", state, "--out", "exported", "--format", stored.export_format)
        if state == "ada":
            Path("exported").rename("export")
        else:
            shutil.rmtree("exported")
    key = ("--identity", "keys/ada.key") if stored.kind == "secure" else ()
    tapestry("lineage", "sign", "export", "--state", "ada", *key)
    expected["lineage"] = run_json("lineage", "verify", "export", "--state", "ada")
    Path("expected.json").write_text(json.dumps(expected, indent=1))


if __name__ == "__main__":
    main()
