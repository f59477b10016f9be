"""`tapestry bench wan --links`: measures how fast plain TCP is on each scenario's links, and the CPU time of the lab.

This checks the lab itself. TCP's own headers cost 4.4 % of a rate (1,448 bytes of content in 1,514 of packet), so that
no transfer can show more than 95.6 %. In the crowd every host sends one stream to the host half a list away, all at
once. With two regions every stream crosses the border.

Threads of this process stand in for hosts: each enters its host's namespace for good. No engine takes part.
"""

import socket
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import TypeVar

import msgspec

from benchmarks.harness import ProgressLog
from benchmarks.wan import namespace
from benchmarks.wan.lab import Counters, Lab, Meter, start_lab
from benchmarks.wan.scenarios import AnyScenario
from benchmarks.wan.topology import Topology, host_outer
from swarm.clock import process_s
from swarm.errors import NetworkError

_Found = TypeVar("_Found")
_BITS = 8
_BLOCK_BYTES = 1 << 20
_WARM_UP_SHARE = 0.25
"""Share of a transfer's time, at its start, that is not counted: TCP finds the rate, as with `iperf3 --omit`."""
_PATIENCE_S = 30.0
_SECONDS = 6.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """Several TCP streams at once."""

    bps: float
    """Content that all of them received per second, headers not counted, after the warm-up."""
    seconds: float
    traffic: Counters
    link_cpu_s: float


def round_trip_s(lab: Lab, source: int, target: int, *, tries: int = 5) -> float:
    """Median time that a TCP connection takes to open: one round trip."""

    def connect_s() -> float:
        before_s = process_s()
        with _connect(listener, target):
            return process_s() - before_s

    with _listen(lab, target) as listener:
        return median(_at_once(lab, [(source, connect_s)])[0] for _ in range(tries))


def transfer(lab: Lab, pairs: Sequence[tuple[int, int]], *, seconds: float) -> Transfer:
    """Streams zeros from each source to its target, all pairs at once."""
    with ExitStack() as stack:
        streams = [(source, target, stack.enter_context(_listen(lab, target))) for source, target in pairs]
        receivers = [(target, partial(_receive, listener, seconds)) for _, target, listener in streams]
        senders = [(source, partial(_send, listener, target, seconds)) for source, target, listener in streams]
        meter = Meter(lab)
        bps = sum(_at_once(lab, receivers + senders))
    return Transfer(
        bps=bps, seconds=process_s() - meter.began_s, traffic=meter.carried(), link_cpu_s=meter.link_cpu_s()
    )


def _receive(listener: socket.socket, seconds: float) -> float:
    """Returns the bits per second after the warm-up."""
    connection, _ = listener.accept()
    buffer = bytearray(_BLOCK_BYTES)
    counted_bytes, began_s = 0, process_s()
    first_s = last_s = began_s + seconds * _WARM_UP_SHARE
    with connection:
        connection.settimeout(_PATIENCE_S)
        while count := connection.recv_into(buffer):
            last_s = process_s()
            if counted_bytes:
                counted_bytes += count
            elif last_s >= first_s:  # the clock starts after this block, which is therefore not counted
                first_s, counted_bytes = last_s, 1
    return counted_bytes * _BITS / (last_s - first_s) if last_s > first_s else 0.0


def _send(listener: socket.socket, target: int, seconds: float) -> float:
    """Returns 0, since only receivers count."""
    block = bytes(_BLOCK_BYTES // 16)
    with _connect(listener, target) as connection:
        until_s = process_s() + seconds
        while process_s() < until_s:
            connection.sendall(block)
    return 0.0


def _listen(lab: Lab, host: int) -> socket.socket:
    """A listening socket of the host's namespace: a socket stays in the namespace in which it was made."""
    return _at_once(lab, [(host, lambda: socket.create_server(("0.0.0.0", 0)))])[0]


def _connect(listener: socket.socket, host: int) -> socket.socket:
    return socket.create_connection((str(host_outer(host)), listener.getsockname()[1]), timeout=_PATIENCE_S)


def _at_once(lab: Lab, jobs: Sequence[tuple[int, Callable[[], _Found]]]) -> list[_Found]:
    """Runs each job in its host's namespace, and waits for all. Raises NetworkError if one fails."""
    running = [namespace.start_inside(lab.namespace_of(host), job) for host, job in jobs]
    wait(running)
    try:
        return [job.result() for job in running]
    except OSError as error:
        raise NetworkError(f"the lab does not carry TCP: {error}") from None


class Links(msgspec.Struct, frozen=True, kw_only=True):
    """One scenario's links, as set and as found."""

    name: str
    set_round_trip_s: float
    """Between the first host and the last."""
    round_trip_s: float
    one_share: float
    """Rate of one stream from the first host to the last, as a share of the slowest link between them."""
    crowd_bps: float
    crowd_share: float
    """Rate of all streams together, as a share of the rate that the links allow."""
    link_cores: float
    """CPU seconds of the link process per second of the crowd; the kernel uses most of them for forwarding and TCP."""
    core_drops: int

    def __str__(self) -> str:
        return (
            f"{self.name:<16} round trip {self.round_trip_s * 1e3:.1f} ms of {self.set_round_trip_s * 1e3:.0f} set, "
            f"one flow {self.one_share:.1%} of the rate, crowd {self.crowd_bps / 1e6:.0f} Mbit/s, "
            f"{self.crowd_share:.1%}, {self.link_cores:.2f} cores, {self.core_drops} dropped"
        )


def measure(scenario: AnyScenario, say: ProgressLog) -> Links:
    """Builds the network and streams through it.

    Raises:
        BenchError: no network can be built here.
        NetworkError: the network carries nothing.
    """
    say(f"{scenario.name}: {scenario.about}")
    topology = scenario.topology
    last = scenario.peers - 1
    pairs = [(host, (host + scenario.peers // 2) % scenario.peers) for host in range(scenario.peers)]
    with start_lab(topology) as built:
        trip_s = round_trip_s(built, 0, last)
        one = transfer(built, [(0, last)], seconds=_SECONDS)
        crowd = transfer(built, pairs, seconds=_SECONDS)
    return Links(
        name=scenario.name,
        set_round_trip_s=2 * topology.one_way_s(0, last),
        round_trip_s=trip_s,
        one_share=one.bps / allowed_bps(topology, [(0, last)]),
        crowd_bps=crowd.bps,
        crowd_share=crowd.bps / allowed_bps(topology, pairs),
        link_cores=crowd.link_cpu_s / crowd.seconds,
        core_drops=one.traffic.core_drops + crowd.traffic.core_drops,
    )


def allowed_bps(topology: Topology, pairs: Sequence[tuple[int, int]]) -> float:
    """The highest total rate of flows between these pairs, where each host sends and receives one flow at most.

    With borders, all hosts have to be behind one.
    """
    total_bps = 0.0
    crossing_bps = [0.0] * len(topology.borders)
    for source, target in pairs:
        flow_bps = min(topology.hosts[source].rate_bps, topology.hosts[target].rate_bps)
        home, abroad = topology.border_index(source), topology.border_index(target)
        if home == abroad or home is None:
            total_bps += flow_bps
        else:
            crossing_bps[home] += flow_bps
    return total_bps + sum(
        min(flows_bps, border.rate_bps) for flows_bps, border in zip(crossing_bps, topology.borders, strict=True)
    )
