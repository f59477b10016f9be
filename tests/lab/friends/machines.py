"""The friends' machines. Each has a network namespace, a home folder and an empty Hugging Face cache of its own."""

import json
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.wan import inside
from benchmarks.wan.lab import Lab
from benchmarks.wan.topology import Host, Topology
from tests.processes.commands import COMMAND, Peer, RunningCommand, wait_for_bootstrap

NAMES = ("server", "ada", "bo", "cy", "founder")
TOPOLOGY = Topology(
    hosts=(Host(rate_bps=1_000_000_000), *(Host(rate_bps=20_000_000, nat=True, silent=True) for _ in NAMES[1:])),
    round_trip_s=0.04,
)
_FIREWALL = """table inet server {
    chain input {
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport 31337 accept
    }
}
"""


class Machines:
    """Starts commands on the machines. `stack` ends them."""

    def __init__(self, network: Lab, stack: ExitStack) -> None:
        self._lab = network
        self._stack = stack
        self.started: list[Peer] = []
        subprocess.run((*self._on("server"), "nft", "-f", "-"), input=_FIREWALL, text=True, check=True)
        self.server = self._start("server", "bootstrap", "--charter", "run/charter.toml", "--json")
        self.invite: str = wait_for_bootstrap(self.server)["invite"]

    def join(self, name: str, *options: object, program: Sequence[str] = COMMAND) -> Peer:
        return self._start(name, "join", self.invite, *options, program=program)

    def export(self, out: str, *more: object) -> dict[str, Any]:
        """The founder takes the model home."""
        return self.run_as_founder("export", self.invite, "--out", out, *more)

    def run_as_founder(self, *argv: object) -> dict[str, Any]:
        """Run a command that must succeed on the founder's machine, and return its JSON document."""
        running = RunningCommand(*argv, "--json", command=(*self._on("founder"), *COMMAND))
        self._stack.callback(running.kill)
        assert running.end() == 0, running.stderr
        return json.loads(running.stdout)

    def _start(self, name: str, command: str, *argv: object, program: Sequence[str] = COMMAND) -> Peer:
        peer = Peer(Path(name).absolute(), *argv, subcommand=command, command=(*self._on(name), *program))
        screen = Path(f"screen-{len(self.started)}-{name}.txt")
        self._stack.callback(lambda: screen.write_text(peer.stdout + peer.stderr))
        self._stack.callback(peer.kill)
        self.started.append(peer)
        return peer

    def _on(self, name: str) -> tuple[str, ...]:
        home = Path("homes", name).absolute()
        namespace = self._lab.namespace_of(NAMES.index(name))
        own = (f"XDG_STATE_HOME={home}", f"HF_HUB_CACHE={home / 'hub'}")
        return (sys.executable, "-m", inside.__name__, str(namespace), "env", *own)
