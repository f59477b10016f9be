"""Checks that a run works when its server has only one open port: the second half of `make lab NAME=nat`.

Volunteers come from behind NAT, through a router that forwards on request, from the server itself, and over IPv6.
"""

import json
import shlex
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from benchmarks.wan import inside, lab, namespace
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from benchmarks.wan.topology import NAT_NETWORK, Host, Topology, host_outer
from swarm import events
from swarm.net.router.gateway import Gateway
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    digests_by_round,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.stand_in_router import StandInRouter

SERVER, ADA, BO, IPV6_ONLY = range(4)
TOPOLOGY = Topology(
    hosts=tuple(Host(rate_bps=10**8, nat=host in (ADA, BO), silent=host in (ADA, BO)) for host in range(4)),
    round_trip_s=0.04,
)
_MODEL = TINY_MODEL | {"max_position_embeddings": 256, "hidden_size": 256, "intermediate_size": 1024}
_FIREWALL = """table inet wall { chain in { type filter hook input priority filter; policy drop;
iifname "lo" accept; ct state established,related accept; meta l4proto ipv6-icmp accept; tcp dport 31337 accept; }; }"""
_FORWARDS = "add chain ip nat in { type nat hook prerouting priority dstnat; }; flush chain ip nat in"


class World:
    """The network, the server, and every peer that was started."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.lab = stack.enter_context(lab.start_lab(TOPOLOGY))
        self._folder = folder
        self._stack = stack
        self._data = write_labelled_text(folder / "data", "ada")
        self.peers: list[Peer] = []
        server = self.lab.namespace_of(SERVER)
        other = self.lab.namespace_of(IPV6_ONLY)
        run_in(server, "nft", _FIREWALL)
        run_in(server, "sh", "-c", f"ip link add six type veth peer name six netns {other}")
        for number, host_namespace in enumerate((server, other), 1):
            enable = "echo 0 > /proc/sys/net/ipv6/conf/six/disable_ipv6"
            run_in(
                host_namespace,
                "sh",
                "-ec",
                f"{enable}; ip address add fd77::{number}/64 dev six nodad; ip link set six up",
            )
        run_in(other, "ip", "address", "flush", "dev", "eth0")
        (folder / "model.json").write_text(json.dumps(_MODEL))
        options = ("--name", "x", "--config", folder / "model.json", "--open", "--round-seconds", 4)
        self.server = self._start(
            SERVER, "server", *shlex.split(run_json("found", folder / "run", *options)["next"])[1:], "--json"
        )
        self._invite = wait_for_bootstrap(self.server)["invite"]

    def join(self, host: int, name: str, *more: str) -> Peer:
        peer = self._start(
            host, name, "join", self._invite, "--verbose", "--data", self._data, *STAND_IN_TRAINER, *more
        )
        peer.wait_for(events.StateReady)
        return peer

    def count_together(self, *peers: Peer) -> None:
        ids = {peer.id for peer in peers}
        after = self.server.round
        peers[0].wait_for(events.RoundCommitted, lambda event: event.round > after and ids <= {*event.contributors})

    def _start(self, host: int, name: str, command: str, *argv: object) -> Peer:
        program = (sys.executable, "-m", inside.__name__, str(self.lab.namespace_of(host)), *COMMAND)
        self.peers.append(Peer(self._folder / name, *argv, command=program, subcommand=command))
        self._stack.callback(self.peers[-1].kill)
        return self.peers[-1]


def run_in(where: Path, *argv: str) -> None:
    subprocess.run([sys.executable, "-m", inside.__name__, where, *argv], check=True)


def reachability(peer: Peer) -> events.Reachable:
    """Return the peer's latest report of how it can be reached."""
    return peer.events_of(events.Reachable)[-1]


def leave(peer: Peer) -> None:
    assert peer.end(signal.SIGTERM) == 0, peer.stderr


def assert_lanes_to(target: Peer, peer: Peer) -> None:
    assert not [note for note in peer.events_of(events.Note) if f"no direct lane to {target.id}" in note.text]


def behind_nat(world: World, ada: Peer) -> None:
    """Check that two trainers behind NAT count through the server's one port, and measure their own traffic."""
    bo = world.join(BO, "bo")
    world.count_together(ada, bo)
    for peer in (ada, bo):
        assert (reachability(peer).how, reachability(peer).relays) == ("behind NAT", (world.server.id,))
        assert f"open TCP port {reachability(peer).port}" in " ".join(peer.stdout.split())
        assert_lanes_to(world.server, peer)
    wait_for("relayed bytes", lambda: any(e.by_kind.get("relayed") for e in world.server.events_of(events.BytesOut)))
    world.server.wait_for(events.Reachable, lambda event: event.how == "direct")
    print("two trainers behind NAT count, with lanes and a relay through the server's one port")

    reports = len(ada.events_of(events.Traffic))
    wait_for("the next report of traffic", lambda: len(ada.events_of(events.Traffic)) > reports)
    card = namespace.read_inside(world.lab.namespace_of(ADA), "dev").partition("eth0:")[2].split()
    reported = ada.events_of(events.Traffic)[-1]
    counted = int(card[0]) + int(card[8])
    print(*(line for line in ada.stdout.splitlines() if "24 hours" in line))
    print(
        f"measured {reported.bytes_per_day / 24e6:,.0f} MB an hour; {reported.bytes:,} bytes of the card's {counted:,}"
    )
    assert 0.7 * counted < reported.bytes < 1.1 * counted, "only headers and the trial of the link are missing"
    leave(bo)


def forwarded(world: World, ada: Peer) -> None:
    """Check that a router forwards a peer's port on request, by NAT-PMP and by UPnP."""
    nat = world.lab.nat_of(BO)
    port = reachability(world.peers[-1]).port

    def forward() -> None:
        rules = (
            f"; add rule ip nat in iifname wan tcp dport {outer} dnat to {host}:{inner}"
            for outer, (host, inner) in router.mappings.items()
        )
        run_in(nat, "nft", _FORWARDS + "".join(rules))

    with ThreadPoolExecutor(1, initializer=namespace.enter_path, initargs=(nat,)) as thread:
        router = thread.submit(StandInRouter, str(host_outer(BO)), Gateway(str(NAT_NETWORK[1]))).result()
    router.changed = forward
    with router:
        for name, answer in (("NAT-PMP", None), ("UPnP", b"")):
            router.nat_pmp_answer = answer
            bo = world.join(BO, "bo", "--forward-port")
            assert (reachability(bo).how, reachability(bo).port) == ("direct", port), bo.stdout
            assert name in bo.stdout, bo.stdout
            bo.wait_for(events.BytesOut, lambda event: event.by_kind.get("result", 0) > 0)
            world.count_together(ada, bo)
            assert_lanes_to(bo, ada)
            leave(bo)
            assert not router.mappings
            print(f"{name}: the same port {port} is forwarded, its peer owns chunks, and the mapping ends with it")


def on_the_server(world: World, ada: Peer) -> None:
    """Check that a peer on the server learns that its port is closed, and later that it is open."""
    cy = world.join(SERVER, "cy")
    cy.wait_for(events.Reachable, lambda event: event.how == "behind NAT")
    assert "direct" not in [event.how for event in cy.events_of(events.Reachable)]
    world.count_together(ada, cy)
    run_in(world.lab.namespace_of(SERVER), "nft", f"add rule inet wall in tcp dport {reachability(cy).port} accept")
    cy.wait_for(events.Reachable, lambda event: event.how == "direct")
    world.count_together(ada, cy)
    print("a peer on the server learns from one behind NAT that its port is closed, and later that it is open")
    leave(cy)


def over_ipv6(world: World) -> None:
    """Check that a peer without IPv4 counts, by the same invite and port."""
    dee = world.join(IPV6_ONLY, "dee")
    world.count_together(dee)
    assert (reachability(dee).how, reachability(dee).host) == ("direct", "fd77::2")
    assert_lanes_to(world.server, dee)
    print("a peer without IPv4 counts, by the same invite and port")


def play(folder: Path) -> None:
    with ExitStack() as stack:
        world = World(folder, stack)
        ada = world.join(ADA, "ada")
        for scene in (behind_nat, forwarded, on_the_server):
            scene(world, ada)
        leave(ada)
        over_ipv6(world)
        digests = digests_by_round(*world.peers)
        assert all(len(round_digests) == 1 for round_digests in digests.values())
        print(f"one Shared Base in each of {len(digests)} rounds")


if __name__ == "__main__":
    become_root_of_a_user_namespace()
    with tempfile.TemporaryDirectory() as temporary:
        play(Path(temporary))
