"""An open run of two members' machines on loopback: keys, a signed charter, its bootstrap node, and the two peers."""

from collections.abc import Sequence
from pathlib import Path

from swarm.identity.key import Identity
from tests.processes.commands import Peer, RunningCommand, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK

NAMES = ("ada", "bo")
_POLICY = """version = 2
{top}
[[dataset]]
name = "texts"
files = ["*"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "en"
uses = ["shared-base"]
{more}
"""


class Pair:
    """A run of two peers, named in `NAMES`. `run` starts both and returns them once they have ended."""

    def __init__(self, folder: Path, *charter_options: object) -> None:
        """Write the keys and the signed charter. `charter_options` name the model and its training."""
        self.folder = folder
        for name in ("founder", *NAMES):
            Identity.generate().save(folder / f"{name}.key")
        self.charter = folder / "run.toml"
        argv: list[object] = [
            *charter_options,
            "--open",
            "--name",
            "pair",
            "--region",
            "eu=DE",
            "--min-contributors",
            1,
        ]
        argv += ["--founder", Identity.load(folder / "founder.key").peer_id]
        for name in NAMES:
            argv += ["--genesis", Identity.load(folder / f"{name}.key").peer_id]
            (folder / name).mkdir()
        result = run_as_process("charter", "new", self.charter, *argv)
        assert result.returncode == 0, result.stderr
        assert run_as_process("charter", "sign", self.charter, "--identity", folder / "founder.key").returncode == 0

    def label(self, name: str, *, top: str = "", more: str = "") -> None:
        """Writes a peer's policy, with more lines at its top or in its data set."""
        (self.folder / name / "policy.toml").write_text(_POLICY.format(top=top, more=more))

    def run(self, rounds: int, options_by_peer: dict[str, Sequence[object]]) -> dict[str, Peer]:
        """Run both peers to the end, each with its own options. Fails if a peer fails."""
        bootstrap = RunningCommand(
            *("bootstrap", "--charter", self.charter, "--state", self.folder / "bootstrap", "--listen", LOOPBACK)
        )
        try:
            wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
            join = bootstrap.stdout.splitlines()[0]
            peers = {
                name: Peer(
                    *(self.folder / f"{name}-state", "--join", join, "--identity", self.folder / f"{name}.key"),
                    *(
                        "--data",
                        self.folder / name,
                        "--listen",
                        LOOPBACK,
                        "--max-rounds",
                        rounds,
                        *options_by_peer[name],
                    ),
                )
                for name in NAMES
            }
            for peer in peers.values():
                assert peer.end() == 0, peer.stderr
        finally:
            bootstrap.process.kill()
            bootstrap.end()
        return peers
