"""What the writers of a release's archives share."""

import json
import signal
import subprocess
import tarfile
from pathlib import Path

from tests.compat.released.stored_runs import CHARTER, SERVER, StoredRun
from tests.paths import ROOT
from tests.processes.commands import Peer, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text

MODEL = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 128,
    "tie_word_embeddings": True,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
}
DAYS = 36_500
STEPS = ("--sequence-length", 32, "--batch-size", 2, "--inner-steps", 2)
BOOTSTRAP = ["bootstrap", "--charter", CHARTER, "--json"]
_RELEASED_CODE = ("swarm", "peers", "bootstrap", "benchmarks", "examples")


def commit_at_work() -> str:
    """Return the current commit, which names the archive. Exit if the code that users get differs from it."""
    if subprocess.run(["git", "diff", "--quiet", "HEAD", "--", *_RELEASED_CODE], cwd=ROOT, check=False).returncode:
        raise SystemExit("the code differs from its commit: commit first, for the archive is named by it")
    return subprocess.check_output(["git", "rev-parse", "--short=7", "HEAD"], cwd=ROOT, text=True).strip()


def invite_founders(countries: dict[str, str], port: int) -> StoredRun:
    """Save the commands of a newly founded consortium's server and members, and return that run.

    Invitations contain the server's port, so it is fixed. Choose one outside the ranges of free ports, such as 31410.
    """
    commands = {SERVER: [*BOOTSTRAP, "--listen", f"/ip4/127.0.0.1/tcp/{port}"]}
    # The server prints the same invitations at every start, until all members have signed.
    with save_commands(commands).running() as peers:
        invitations = wait_for_bootstrap(peers[SERVER])["invitations"]
        end(peers[SERVER])
    for name, invitation in invitations.items():
        commands[name] = ["join", invitation, "--yes", "--data", str(write_member_data(name, countries[name]))]
    return save_commands(commands)


def write_member_data(name: str, country: str) -> Path:
    """Write a labelled text that resides in the member's country, and return its folder."""
    folder = write_labelled_text(Path(f"{name}-data"), name)
    policy = folder / "policy.toml"
    policy.write_text(policy.read_text().replace('"DE"', f'"{country}"'))
    return folder


def save_commands(commands: dict[str, list[str]]) -> StoredRun:
    """Save the command of each state folder for the run in the current folder, and return that run."""
    Path("commands.json").write_text(json.dumps(commands, indent=1))
    return StoredRun(Path.cwd())


def end(*peers: Peer) -> None:
    """Stop these peers with Ctrl+C, one after the other."""
    for peer in peers:
        assert peer.end(signal.SIGINT) == 0, peer.stderr


def pack(folder: Path, archive: Path) -> None:
    """Pack a folder into an archive that names no user of this machine."""

    def without_owner(info: tarfile.TarInfo) -> tarfile.TarInfo:
        return info.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive, "w:xz", preset=9) as file:
        file.add(folder, folder.name, filter=without_owner)
