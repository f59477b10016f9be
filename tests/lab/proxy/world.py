"""A run of `tapestry found` with its auxiliary peer on port 443, and machines that reach nothing but a proxy."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from benchmarks.wan import inside, lab
from benchmarks.wan.topology import Host, Topology, host_network, host_outer
from swarm import events
from tests.lab.proxy.squid import LOGIN, PORT, Squid
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    RunningCommand,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.credentials import TINY_MODEL, write_labelled_text

SERVER, PROXY, CAMPUS, OPEN, SECOND_CAMPUS, HOME = range(6)
NAME = "run.test"
"""The server's name, which only the proxy can look up."""
PROXY_AT = f"{host_outer(PROXY)}:{PORT}"
WITH_LOGIN = f"HTTPS_PROXY=http://{LOGIN}@{PROXY_AT}"
ON_443 = ("--listen", "/ip4/0.0.0.0/tcp/443")
ROUND_S = 3
_MODEL = TINY_MODEL | {"max_position_embeddings": 256, "hidden_size": 256, "intermediate_size": 1024}
"""Enough chunks for several owners."""


def topology(hosts: int) -> Topology:
    """The first hosts of the list above."""
    each = (Host(rate_bps=10**8, nat=host == HOME, silent=host == HOME) for host in range(hosts))
    return Topology(hosts=tuple(each), round_trip_s=0.02)


class Network:
    """The hosts and the proxy, which is the only way out for the `walled` ones. `stack` ends them."""

    def __init__(self, folder: Path, stack: ExitStack, hosts: Topology, walled: Iterable[int]) -> None:
        self.lab = stack.enter_context(lab.start_lab(hosts))
        for host in walled:
            self._wall_in(host)
        self.squid = Squid(folder / "squid", self.on(PROXY), f"{host_outer(SERVER)} {NAME}\n")
        stack.callback(self.squid.stop)
        self.squid.start()

    def on(self, host: int, *before: str) -> tuple[str, ...]:
        """Return the prefix that runs a command on a host. `before` are variables, or a command that runs it."""
        return (sys.executable, "-m", inside.__name__, str(self.lab.namespace_of(host)), "env", *before)

    def _wall_in(self, host: int) -> None:
        """All packets but those for the proxy vanish, as at a firewall. Questions to the DNS do too."""
        nobody = host_network(host)[99]
        lines = (
            f"route add {host_outer(PROXY)} via {host_network(host)[1]}",
            f"neighbour add {nobody} lladdr 02:00:00:00:00:99 dev eth0",
            f"route replace default via {nobody}",
        )
        subprocess.run((*self.on(host), "ip", "-batch", "-"), input="\n".join(lines), text=True, check=True)


class World(Network):
    """A run on that network, and every peer that was started."""

    def __init__(self, folder: Path, stack: ExitStack, hosts: int) -> None:
        super().__init__(folder, stack, topology(hosts), {CAMPUS, SECOND_CAMPUS} & set(range(hosts)))
        self.folder = folder
        self._stack = stack
        self.peers: list[Peer] = []
        self.data = write_labelled_text(folder / "data", "ada")
        run_json("corpus", "pack", self.data, "--out", folder / "packed")
        (folder / "model.json").write_text(json.dumps(_MODEL))
        options = ("--config", folder / "model.json", "--corpus", folder / "packed", "--round-seconds", ROUND_S)
        self.charter = run_json("found", folder / "run", "--name", "x", "--open", "--keep-training", *options)[
            "charter"
        ]

    def open_server(self, *more: str, before: Sequence[str] = ()) -> None:
        """Starts the bootstrap node with the line of docs/guides/networks.md. `before` is a command that runs it."""
        argv = ("--charter", self.charter, *ON_443, *more, "--json")
        self.server = self.start(self.on(SERVER, *before), "server", "bootstrap", *argv)
        entrance = wait_for_bootstrap(self.server)
        self.invite: str = entrance["invite"]
        self.address: str = entrance["join"]

    def invite_to(self, host_address: str) -> str:
        """An invite with one other address of the server."""
        address = f"{host_address}/p2p/{self.server.id}"
        return run_json("invite", "--charter", self.charter, "--address", address)["invite"]

    def start(self, on: Sequence[str], name: str, command: str, *argv: object) -> Peer:
        peer = Peer(self.folder / name, *argv, command=(*on, *COMMAND), subcommand=command)
        screen = self.folder / f"screen-{len(self.peers)}-{name}.txt"
        self._stack.callback(lambda: screen.write_text(peer.stdout + peer.stderr))
        self._stack.callback(peer.kill)
        self.peers.append(peer)
        return peer

    def join(self, on: Sequence[str], name: str, invite: str) -> Peer:
        """A volunteer whose trainer needs no torch."""
        return self.start(on, name, "join", invite, "--verbose", "--data", self.data, *STAND_IN_TRAINER)

    def run(self, on: Sequence[str], *argv: object) -> RunningCommand:
        """Runs a command to its end."""
        running = RunningCommand(*argv, command=(*on, *COMMAND))
        self._stack.callback(running.kill)
        running.end()
        return running

    def counted(self, *peers: Peer, owner: Peer, rounds: int = 2) -> list[events.RoundCommitted]:
        """Waits for new rounds that count all these peers, and in which `owner` makes results. Returns them."""
        for peer in peers:
            peer.wait_for(events.StateReady)
        ids = {peer.id for peer in peers}
        after = max(peer.round for peer in (self.server, owner))

        def matching_rounds() -> list[events.RoundCommitted]:
            assert all(peer.is_running for peer in peers), [peer.stderr for peer in peers]
            totals = [(event.round, event.by_kind.get("result", 0)) for event in owner.events_of(events.BytesOut)]
            owning = {number for (_, before), (number, now) in pairwise(totals) if now > before}
            rounds = (event for event in peers[0].events_of(events.RoundCommitted) if event.round > after)
            return [event for event in rounds if event.round in owning and ids <= {*event.contributors}]

        wait_for(
            f"rounds with {', '.join(peer.state.name for peer in peers)}", lambda: len(matching_rounds()) >= rounds
        )
        return matching_rounds()


def sent_bytes(peer: Peer, kind: str, to: Peer) -> int:
    """Return the bytes of one kind that `peer` has sent to another peer, by its ledger."""
    return sum(entry["bytes"] for entry in peer.ledger() if (entry["kind"], entry["peer"]) == (kind, to.id))


def screen_of(running: RunningCommand) -> str:
    """All that a command has printed, in one line."""
    return " ".join(f"{running.stdout} {running.stderr}".split())


def leave(peer: Peer) -> None:
    """Stop a peer, and check that it ends cleanly."""
    assert peer.end(signal.SIGTERM) == 0, peer.stderr
