"""Writes the files that users of this release store, as COMMIT.tar.xz: `make released` (two minutes).

The archive is made at the commit of a release, and every later release must open it. The commands of that commit found
a small run, train, amend it, build on it and leave it. `stored.py` lists its files.
"""

import contextlib
import os
import shutil
import signal
import tempfile
from pathlib import Path

import msgspec

from swarm import events
from swarm.chain.run import KEPT_ROUNDS
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.store import DiskStore
from tests.compat.released.stored import RELEASES, SUFFIX, WITNESS, StoredRelease
from tests.compat.released.stored_runs import relink
from tests.compat.released.writing import MODEL, commit_at_work, pack
from tests.processes.commands import Peer, run_as_process
from tests.processes.conftest import Bootstrap, Fleet

LIMIT_S = 600.0
MEMBERS = ("ada", "bo")
PEERS = {"node1": ("ada", "DE"), "node2": ("ada", "FR"), "node3": ("bo", "JP"), "spare": ("bo", "JP")}
"""Member and jurisdiction of each peer. The last peer's passport is withdrawn."""
TEXTS = {
    "data1": ("DE", "de", "Zeile {}: der Fluss ist breit und die Stadt ist alt {}."),
    "data2": ("FR", "fr", "ligne {}: la riviere est large et la ville est ancienne {}."),
    "data3": ("JP", "ja", "gyou {}: kawa wa hiroku machi wa furui {}."),
}
TRAINED, HELD_OUT = range(400), range(5000, 5060)
"""The numbers of the lines in a training text and in a held-out text."""
DATASET = """
[[dataset]]
name = "{name}"
files = ["{name}.txt"]
label = "open"
residency = "{country}"
licence = "CC0-1.0"
language = "{language}"
uses = {uses}
"""
RECIPE = """version = 1
[[stage]]
stage = "cpt"
data = ["lines"]
steps = 4
batch_size = 2
sequence_length = 96
learning_rate = 1e-4

[gate]
retention_factor = 3.0
"""


def main() -> None:
    archive = RELEASES / f"{commit_at_work()}{SUFFIX}"
    # Peers write the names of their folders into files. This name says nothing about this machine.
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="release-") as name:
        folder = Path(name, "fixture")
        folder.mkdir()
        with contextlib.chdir(folder):
            write_credentials()
            train(StoredRelease(folder))
            take_home()
        relink(folder, lambda link: os.path.relpath(link.resolve(), link.parent))
        pack(folder, Path(name, archive.name))
        shutil.copyfile(Path(name, archive.name), archive)
    print(f"{archive} has {archive.stat().st_size:,} bytes; add its commit to PUBLISHED in stored.py")


def run(*arguments: object) -> str:
    """Run `tapestry` and return its output. Exit if it fails."""
    result = run_as_process(*arguments, limit_s=LIMIT_S)
    if result.returncode:
        raise SystemExit(f"tapestry {' '.join(map(str, arguments[:2]))}: {result.stderr}")
    return result.stdout


def write_credentials() -> None:
    """Write the keys, charter, passports and labelled text, and an amendment and a revocation for later."""
    Path("keys").mkdir()
    ids = {name: run("keys", "new", f"keys/{name}.key").strip() for name in (*MEMBERS, "founder", *PEERS, WITNESS)}
    Path("model.json").write_bytes(msgspec.json.encode(MODEL))
    argv = ["--name", "release", "--config", "model.json", "--region", "eu=DE,FR", "--region", "asia=JP"]
    for name in MEMBERS:
        argv += ["--member", f"{name}={ids[name]}"]
    for name in (*MEMBERS, "founder"):
        argv += ["--founder", ids[name]]
    for name in ("node1", "node2", "node3"):
        member, _ = PEERS[name]
        argv += ["--genesis", f"{member}={ids[name]}"]
    argv += ["--threshold", "2", "--witness", ids[WITNESS], "--min-contributors", "1", "--single-update-may-cross"]
    argv += ["--inner-steps", "6", "--batch-size", "4", "--sequence-length", "64", "--chunk-elements", "1024"]
    run("charter", "new", "charter.toml", *argv, "--valid-days", 36_000)
    under = ("--charter", "charter.toml")

    for name in MEMBERS:
        run("charter", "sign", "charter.toml", "--identity", f"keys/{name}.key")
    for name, (member, place) in PEERS.items():
        whose = ("--identity", f"keys/{member}.key", "--peer", ids[name], "--jurisdiction", place)
        run("passport", "issue", f"keys/{name}.pass", *under, *whose)
    for name in TEXTS:
        write_data(Path(name))

    charter = Path("charter.toml").read_text()
    Path("edited.toml").write_text(charter.replace("max_rms = 10.0", "max_rms = 9.0"))
    run("charter", "amend", "new", "amendment.json", *under, "--to", "edited.toml", "--reason", "a tighter bound")
    Path("edited.toml").unlink()
    for name in MEMBERS:
        run("charter", "amend", "sign", "amendment.json", *under, "--identity", f"keys/{name}.key")
    withdrawn = ("--identity", "keys/bo.key", "--peer", ids["spare"], "--reason", "never used")
    run("passport", "revoke", "revocation.json", *under, *withdrawn)


def write_data(folder: Path) -> None:
    """Write a training text and held-out texts. The build on data1 needs one in its language and one in another."""
    folder.mkdir()
    country, language, line = TEXTS[folder.name]
    write_lines(folder / "lines.txt", line, TRAINED)
    training_uses = '["shared-base", "sovereign-build"]'
    policy = "version = 2\n" + DATASET.format(name="lines", country=country, language=language, uses=training_uses)

    held_out = {"held": TEXTS[folder.name]}
    if folder.name == "data1":
        held_out["other"] = TEXTS["data2"]
    for name, (country, language, line) in held_out.items():
        write_lines(folder / f"{name}.txt", line, HELD_OUT)
        policy += DATASET.format(name=name, country=country, language=language, uses='["evaluation"]')
    (folder / "policy.toml").write_text(policy)


def write_lines(path: Path, line: str, numbers: range) -> None:
    path.write_text("".join(f"{line.format(number, number * 7 % 101)}\n" for number in numbers))


def train(release: StoredRelease) -> None:
    """Train three peers for a few rounds. The amendment comes into force midway, and one peer is killed."""
    bootstrap = Bootstrap(release, release.folder / WITNESS)
    fleet = Fleet(release, bootstrap, release.folder)
    try:
        fleet.start("state1", "--archive")
        fleet.start_all()
        archive = fleet["state1"]
        killed = fleet["state3"]
        for name in ("amendment.json", "revocation.json"):
            shutil.copy(name, archive.state / "governance")
        killed.wait_for(events.RulesInForce)
        killed.wait_for_round(KEPT_ROUNDS + 2)  # by then, peers without `--archive` have discarded the first results
        kill_in_a_round(killed)
        archive.wait_for_round(archive.round + 3)
        # Stopping them in this order ensures that nobody commits a round that the archive lacks.
        for process in (fleet["state2"], bootstrap.running, archive):
            assert process is not None
            assert process.end(signal.SIGINT) == 0
    finally:
        fleet.end()
        bootstrap.kill()


def kill_in_a_round(peer: Peer) -> None:
    """Kill a peer after it has made a Paxos promise in a round, and before it sees that round committed."""
    node = peer.child("swarm.node")
    while True:
        last = peer.round
        peer.wait_for(events.AttemptStarted, lambda event, last=last: event.round > last)
        os.kill(node, signal.SIGSTOP)
        if is_in_a_round(peer.state):
            break
        os.kill(node, signal.SIGCONT)
    peer.kill()


def is_in_a_round(state: Path) -> bool:
    """Return whether a peer has made a promise for a round after its last record, and has no half-written file."""
    last = max(int(path.name) for path in (state / "records").glob("?????????"))
    is_whole = not any(state.rglob("*.new"))
    return is_whole and Acceptor(DiskStore(state, read_only=True)).state.round > last


def take_home() -> None:
    """Make a signed Shared Base, a build on it and a bundle of both, and keep the commands' reports on them."""
    key = ("--identity", "keys/node1.key")
    run("lineage", "sign", "--state", "state1", "--data", "data1", *key)
    Path("recipe.toml").write_text(RECIPE)
    run("build", "new", "build", "--base", "state1", "--data", "data1", "--member", "ada", "--jurisdiction", "DE")
    run("build", "run", "build", "--recipe", "recipe.toml", *key)
    argv = ("--out", "bundle.tapestry", *key, "--passport", "keys/node1.pass", "--build", "build")
    run("exit", "write", "state1", *argv)
    Path("expected-charter.json").write_text(run("charter", "verify", "charter.toml", "--json"))
    audited = run("audit", "verify", "state1/ledger.jsonl", "--witness", "state2", "--json")
    Path("expected-audit.json").write_text(audited)


if __name__ == "__main__":
    main()
