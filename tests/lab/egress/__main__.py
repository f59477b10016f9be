"""Checks that a peer's ledger accounts for the bytes that its network interface sends: `make lab NAME=egress`.

It takes about two minutes, and needs Linux with root or user namespaces.

Three real peers and a bootstrap node train in the lab, without loss and without relaying. Segmentation offload is off,
so that every packet on the wire is counted with its own headers. Idle traffic is measured first, while the trainers
stand still: the interface's bytes above the ledger's, per second. Then come rounds. For each host:

    difference = (interface - idle/s x seconds - ledger) / ledger        of bytes sent

The interface is read at the router's end of the host's link. The ledger's figure is its payload with the headers that
each frame needs (`on_wire_bytes`), as `tapestry audit verify` gives it; the difference from the bare
payload is shown, too. The rest is acknowledgements, retransmissions and libp2p's framing.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.wan import inside, lab
from benchmarks.wan.lab import Lab
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from benchmarks.wan.topology import Host, Topology, host_outer
from swarm import events
from swarm.charter.manifest import Training
from swarm.identity.key import Identity
from swarm.sovereignty.auditing.audit import on_wire_bytes
from tests.processes.commands import Peer, RunningCommand, command_line, descendants, wait_for
from tests.processes.credentials import TINY_MODEL, Credentials

LIMIT = 0.05
_PORT = 31337
_LISTEN = f"/ip4/0.0.0.0/tcp/{_PORT}"
_NAMES = ("ada", "bo", "cy")
_TOPOLOGY = Topology(hosts=tuple(Host(rate_bps=200_000_000) for _ in range(4)), round_trip_s=0.01)
_MODEL = {**TINY_MODEL, "hidden_size": 512, "intermediate_size": 1024, "num_hidden_layers": 4}
_TRAINING = Training(inner_steps=2, batch_size=1, sequence_length=32)
_IDLE_S = 20.0
_QUIET_BYTES_PER_S = 50_000


@dataclass(frozen=True)
class Reading:
    """The bytes that each host has sent up to one instant, by its interface and by its ledger."""

    at_s: float
    interface: dict[str, int]
    """Bytes each host has sent."""
    payload: dict[str, int]
    ledger: dict[str, int]
    """The payload with its headers."""


@dataclass(frozen=True)
class Row:
    """One host's traffic over the measured rounds."""

    host: str
    interface: int
    ledger: int
    idle_per_s: float
    difference: float
    of_payload: float


def main() -> None:
    become_root_of_a_user_namespace()
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 6
    with tempfile.TemporaryDirectory() as name, lab.start_lab(_TOPOLOGY) as network:
        running: list[RunningCommand] = []
        try:
            for host in range(len(_TOPOLOGY.hosts)):
                _count_every_packet(network, host)
            peers = _start(network, Path(name), running)
            rows = _measure(network, peers, rounds)
        finally:
            for process in running:
                if process.is_running:
                    process.process.kill()
                    process.process.wait()
        drops = network.counters().core_drops
    print(f"{rounds} rounds, bytes sent; {drops} packets lost in the lab")
    print(f"{'host':<6} {'interface':>14} {'ledger':>14} {'idle/s':>8} {'difference':>11} {'of payload':>11}")
    for row in rows:
        print(
            f"{row.host:<6} {row.interface:>14,} {row.ledger:>14,} {row.idle_per_s:>8,.0f} {row.difference:>11.2%} "
            f"{row.of_payload:>11.2%}"
        )
    assert all(abs(row.difference) <= LIMIT for row in rows), (
        f"a ledger and an interface differ by more than {LIMIT:.0%}"
    )


def _measure(network: Lab, peers: dict[str, Peer], rounds: int) -> list[Row]:
    """Measure the idle traffic, and then that of `rounds` rounds."""
    for peer in peers.values():
        peer.wait_for(events.RoundCommitted)  # by now all peers have met, and opened their lanes
    _signal_trainers(peers, signal.SIGSTOP)
    idle_from = _when_quiet(network, peers)
    time.sleep(_IDLE_S)  # as long as the measurement
    begin = _read(network, peers)
    _signal_trainers(peers, signal.SIGCONT)
    first = max(peer.round for peer in peers.values())
    for peer in peers.values():
        peer.wait_for(events.RoundCommitted, lambda event: event.round >= first + rounds)
    _signal_trainers(peers, signal.SIGSTOP)
    end = _when_quiet(network, peers)
    return [_row(name, idle_from, begin, end) for name in peers]


def _row(name: str, idle_from: Reading, begin: Reading, end: Reading) -> Row:
    unseen = begin.interface[name] - idle_from.interface[name] - (begin.ledger[name] - idle_from.ledger[name])
    idle_per_s = unseen / (begin.at_s - idle_from.at_s)
    interface = end.interface[name] - begin.interface[name]
    ledger = end.ledger[name] - begin.ledger[name]
    payload = end.payload[name] - begin.payload[name]
    busy = interface - idle_per_s * (end.at_s - begin.at_s)
    return Row(name, interface, ledger, idle_per_s, busy / ledger - 1, busy / payload - 1)


def _start(network: Lab, folder: Path, running: list[RunningCommand]) -> dict[str, Peer]:
    credentials = Credentials(folder / "credentials", model=_MODEL, training=_TRAINING, chunk_elements=262_144)
    bootstrap = RunningCommand(
        *("bootstrap", "--json", "--charter", credentials.charter_path, "--identity", credentials.bootstrap_key),
        *("--state", folder / "bootstrap", "--listen", _LISTEN),
        command=_inside(network, 0, sys.executable, "-m", "peers"),
    )
    running.append(bootstrap)
    wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
    join = f"/ip4/{host_outer(0)}/tcp/{_PORT}/p2p/{Identity.load(credentials.bootstrap_key).peer_id}"
    peers: dict[str, Peer] = {}
    for host, name in enumerate(_NAMES, 1):
        argv = [*credentials.of(name).options(), "--join", join, "--listen", _LISTEN]
        command = _inside(network, host, sys.executable, "-m", "peers")
        peers[name] = Peer(folder / name, *argv, command=command)
        running.append(peers[name])
    return peers


def _read(network: Lab, peers: dict[str, Peer]) -> Reading:
    counted = network.counters().hosts
    sent = {name: _sent(peer) for name, peer in peers.items()}
    return Reading(
        at_s=time.monotonic(),
        interface={name: counted[host].out_bytes for host, name in enumerate(_NAMES, 1)},
        payload={name: sum(sizes) for name, sizes in sent.items()},
        ledger={name: sum(map(on_wire_bytes, sizes)) for name, sizes in sent.items()},
    )


def _sent(peer: Peer) -> list[int]:
    """Lengths of the frames on record, from the whole lines of a ledger that is being written."""
    lines = (peer.state / "ledger.jsonl").read_bytes().split(b"\n")[:-1]
    sizes = [json.loads(line)["bytes"] for line in lines]
    return [size for size in sizes if size]


def _when_quiet(network: Lab, peers: dict[str, Peer]) -> Reading:
    """The first reading after two seconds in which no host sent much."""
    seen = [_read(network, peers)]

    def is_quiet() -> bool:
        if time.monotonic() - seen[-1].at_s < 1.0:
            return False
        seen.append(_read(network, peers))
        pairs = [(seen[-1 - back], seen[-2 - back]) for back in range(min(2, len(seen) - 1))]
        return len(pairs) == 2 and all(
            now.interface[name] - then.interface[name] < _QUIET_BYTES_PER_S * (now.at_s - then.at_s)
            for now, then in pairs
            for name in peers
        )

    wait_for("silence on the wires", is_quiet)
    return seen[-1]


def _signal_trainers(peers: dict[str, Peer], number: signal.Signals) -> None:
    for peer in peers.values():
        for pid in descendants(peer.pid):
            with suppress(ProcessLookupError, FileNotFoundError):
                if "peers.training.trainer" in command_line(pid):
                    os.kill(pid, number)


def _count_every_packet(network: Lab, host: int) -> None:
    """Turn off segmentation offload on a host, so that each packet is counted with its own headers."""
    command = _inside(network, host, "ip", "link", "set", "dev", "eth0", "gso_max_segs", "1")
    subprocess.run(command, check=True, capture_output=True)


def _inside(network: Lab, host: int, *argv: str) -> tuple[str, ...]:
    return (sys.executable, "-m", inside.__name__, str(network.namespace_of(host)), *argv)


if __name__ == "__main__":
    main()
