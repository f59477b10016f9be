"""A small swarm of real processes in the lab: every node tapped before encryption, every wire listened to."""

import contextlib
import json
import os
import random
import shutil
import signal
import sys
from collections.abc import Generator
from pathlib import Path

from benchmarks.wan import inside, lab
from benchmarks.wan.lab import Lab
from benchmarks.wan.topology import Host, Topology, host_network, host_outer
from peers.privacy.extraction import Canary, new_canaries
from swarm.charter.manifest import Training
from swarm.identity.key import Identity
from tests.lab.canaries import sniff, tap
from tests.lab.canaries.local_secrets import LocalSecrets
from tests.processes.commands import Peer, RunningCommand, run_in_process, wait_for
from tests.processes.credentials import TINY_MODEL, Credentials

_PORT = 31337
_LISTEN = f"/ip4/0.0.0.0/tcp/{_PORT}"
NAMES = ("ada", "bo", "cy")
"""Hosts 1 to 3; the bootstrap node is host 0."""
_WITH_ROWS = "bo"
"""The peer with its text in JSON lines, which its trainer turns into text."""
_WITH_OWN_LOOP = "cy"
_MODEL = {**TINY_MODEL, "hidden_size": 64, "max_position_embeddings": 128}
TOPOLOGY = Topology(hosts=tuple(Host(rate_bps=200_000_000) for _ in range(4)), round_trip_s=0.01)
TRAINING = Training(inner_steps=20, batch_size=4, sequence_length=96)
_DECOYS = 700
"""With these, five rounds are about one epoch. Without other digits, a model would learn the canaries' by heart."""


class TappedFleet:
    """A running bootstrap node and a packet listener on each host, and the tapped peers that `start` adds."""

    def __init__(self, network: Lab, folder: Path, canaries: tuple[Canary, ...]) -> None:
        self.folder = folder
        self.local_secrets = LocalSecrets()
        self._lab = network
        self._credentials = Credentials(
            folder / "credentials",
            model=_MODEL,
            training=TRAINING,
        )
        self._site = folder / "site-packages"  # the node's sandbox lets it read a folder of that name
        self._site.mkdir()
        shutil.copy(tap.__file__, self._site / "sitecustomize.py")
        for number, name in enumerate(NAMES):
            data = self._credentials.of(name).data
            self._plant(data / "text.txt", [canary.text for canary in canaries[number :: len(NAMES)]])
            if name == _WITH_ROWS:
                _as_rows(data)
            self.local_secrets.plant(name, data)
        self.listeners = [self._listen(host) for host in range(len(TOPOLOGY.hosts))]
        node = Identity.load(self._credentials.bootstrap_key).peer_id
        self._join = f"/ip4/{host_outer(0)}/tcp/{_PORT}/p2p/{node}"
        self.bootstrap = RunningCommand(
            *(
                "bootstrap",
                "--json",
                "--charter",
                self._credentials.charter_path,
                "--identity",
                self._credentials.bootstrap_key,
            ),
            *("--state", folder / "bootstrap", "--listen", _LISTEN),
            command=self._command(0, sys.executable, "-m", "peers"),
        )
        wait_for("the bootstrap node", lambda: "\n" in self.bootstrap.stdout)
        self.peers: dict[str, Peer] = {}

    def start(self, name: str, leak: str = "") -> Peer:
        """Starts a peer, or starts it again; with `leak` its node leaks that text."""
        host = 1 + NAMES.index(name)
        variables = [f"PYTHONPATH={self._site}"]
        if leak:
            variables += [f"TAPESTRY_TEST_LEAK={leak}", f"TAPESTRY_TEST_LEAK_TO={host_network(host)[1]}"]
        command = self._command(host, "env", *variables, sys.executable, "-m", "peers")
        credentials = self._credentials.of(name)
        argv = [*credentials.options(), "--join", self._join, "--listen", _LISTEN, "--archive"]
        if name == _WITH_OWN_LOOP:
            argv += ["--trainer", self.local_secrets.prepare_own_loop(credentials.data, _MODEL, TRAINING)]
        self.peers[name] = Peer(self.folder / name, *argv, command=command)
        return self.peers[name]

    def watch(self) -> str:
        """Look at the run as a member's observer, so that the peers also send their summaries, and return the text."""
        key = self._credentials.folder / "observer.key"
        self._credentials.members[NAMES[0]].save(key)
        command = self._command(0, sys.executable, "-m", "peers")
        observer = RunningCommand("watch", self._join, "--identity", key, "--once", command=command)
        assert observer.end() == 0, observer.stderr
        return observer.stdout

    def wire(self, host: int) -> Path:
        """Every packet that this host saw."""
        return self.folder / f"wire-{host}.bin"

    def stop_peers(self) -> None:
        for peer in self.peers.values():
            if peer.is_running:
                peer.end(signal.SIGINT)

    def end(self) -> None:
        for running in (*self.peers.values(), self.bootstrap, *self.listeners):
            if running.is_running:
                running.process.kill()
                running.process.wait()

    def _command(self, host: int, *argv: str) -> tuple[str, ...]:
        return (sys.executable, "-m", inside.__name__, str(self._lab.namespace_of(host)), *argv)

    def _listen(self, host: int) -> RunningCommand:
        listener = RunningCommand(
            command=self._command(host, sys.executable, "-m", sniff.__name__, str(self.wire(host)))
        )
        wait_for("a listener", lambda: "\n" in listener.stdout)
        return listener

    def _plant(self, text: Path, lines: list[str]) -> None:
        """Each canary once, spread over the text, among other sentences of the same form."""
        pieces = text.read_text().split(" ")
        for decoy in new_canaries(_DECOYS):
            pieces.insert(random.randrange(len(pieces)), decoy.text)
        for number, line in enumerate(lines, 1):
            pieces.insert(number * len(pieces) // (len(lines) + 1), line)
        text.write_text(" ".join(pieces))


def _as_rows(data: Path) -> None:
    """The text as one file of JSON lines, a sentence with a canary whole in one of them."""
    text = data / "text.txt"
    lines = [json.dumps({"text": row}) + "\n" for row in text.read_text().split(". ")]
    (data / "rows.jsonl").write_text("".join(lines))
    text.unlink()
    policy = data / "policy.toml"
    policy.write_text(policy.read_text().replace("*.txt", "*.jsonl"))


@contextlib.contextmanager
def start_tapped_fleet(folder: Path, canaries: tuple[Canary, ...]) -> Generator[TappedFleet]:
    """Yield the fleet, and kill it when the block ends. Raises BenchError where no network can be built."""
    with lab.start_lab(TOPOLOGY) as network:
        fleet = TappedFleet(network, folder, canaries)
        try:
            yield fleet
        finally:
            fleet.end()


def export_all(state: Path, out: Path) -> None:
    """The ledger as every tier may see it. Raises AssertionError when `tapestry` refuses."""
    for tier in ("public", "consortium", "private"):
        argv = ["--out", out / f"{state.name}-{tier}.json", "--artefacts", out / f"{state.name}-{tier}-data.json"]
        done = run_in_process("audit", "export", state, "--tier", tier, *argv)
        assert done.returncode == 0, done.stderr


def read_all_files(folder: Path) -> Generator[tuple[str, bytes]]:
    """Every file under a folder, by its name; sockets and links are passed over."""
    for path in sorted(folder.rglob("*")):
        if path.is_file() and not path.is_symlink() and os.access(path, os.R_OK):
            yield path.relative_to(folder).as_posix(), path.read_bytes()
