"""`tapestry bench wan --links`: checks the emulated network, the *lab*, by measuring plain TCP on a scenario's links.

It measures the round trip, a single stream, and a "crowd" of simultaneous streams, in which every host sends to the
host half-way round the list. With two regions, every such stream crosses the border. Headers take 4.4 % of a link's
rate (a packet of 1,514 bytes has 1,448 of payload), so no transfer can reach more than 95.6 %.

Tapestry's engine takes no part. The hosts are threads of this process, each of which enters its host's namespace.
"""

import socket
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from statistics import median

import msgspec

from benchmarks.harness import ProgressLog
from benchmarks.wan import namespace
from benchmarks.wan.lab import Counters, Lab, Meter, start_lab
from benchmarks.wan.scenarios import AnyScenario
from benchmarks.wan.topology import Topology, host_outer
from swarm.clock import process_s
from swarm.errors import NetworkError

_BITS_PER_BYTE = 8
_RECEIVE_BUFFER_BYTES = 1 << 20
_SEND_BLOCK_BYTES = 1 << 16
_WARM_UP_SHARE = 0.25
"""The share of a transfer's time that is not counted, while TCP finds the rate. `iperf3 --omit` does the same."""
_SOCKET_TIMEOUT_S = 30.0
_TRANSFER_S = 6.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """The measurements of several simultaneous TCP streams."""

    bps: float
    """The bits of payload that all streams together delivered per second, after the warm-up."""
    seconds: float
    traffic: Counters
    link_cpu_s: float


def round_trip_s(lab: Lab, source: int, target: int, *, tries: int = 5) -> float:
    """Measure the round trip between two hosts, as the median time that a TCP connection takes to open."""

    def time_connect() -> float:
        before_s = process_s()
        with _connect(listener, target):
            return process_s() - before_s

    with _listen(lab, target) as listener:
        return median(_run_on_hosts(lab, [(source, time_connect)])[0] for _ in range(tries))


def transfer(lab: Lab, pairs: Sequence[tuple[int, int]], *, seconds: float) -> Transfer:
    """Stream zeros between all (source, target) pairs of hosts at once, and measure the total rate."""
    with ExitStack() as stack:
        streams = [(source, target, stack.enter_context(_listen(lab, target))) for source, target in pairs]
        receivers = [(target, partial(_receive, listener, seconds)) for _, target, listener in streams]
        senders = [(source, partial(_send, listener, target, seconds)) for source, target, listener in streams]
        meter = Meter(lab)
        bps = sum(_run_on_hosts(lab, receivers + senders))
    return Transfer(
        bps=bps, seconds=process_s() - meter.began_s, traffic=meter.carried(), link_cpu_s=meter.link_cpu_s()
    )


def _receive(listener: socket.socket, seconds: float) -> float:
    """Accept one connection, read it to its end, and return its bits per second after the warm-up."""
    connection, _ = listener.accept()
    buffer = bytearray(_RECEIVE_BUFFER_BYTES)
    counted_bytes = 0
    is_counting = False
    counted_from_s = process_s() + seconds * _WARM_UP_SHARE
    last_read_s = counted_from_s

    with connection:
        connection.settimeout(_SOCKET_TIMEOUT_S)
        while read_bytes := connection.recv_into(buffer):
            last_read_s = process_s()
            if is_counting:
                counted_bytes += read_bytes
            elif last_read_s >= counted_from_s:
                # The clock starts after this block, so its bytes are left out.
                counted_from_s = last_read_s
                is_counting = True

    if last_read_s <= counted_from_s:
        return 0.0
    return counted_bytes * _BITS_PER_BYTE / (last_read_s - counted_from_s)


def _send(listener: socket.socket, target: int, seconds: float) -> float:
    """Send zeros to a listener for `seconds`. Return a rate of 0, because only the receivers' rates are added up."""
    block = bytes(_SEND_BLOCK_BYTES)
    with _connect(listener, target) as connection:
        until_s = process_s() + seconds
        while process_s() < until_s:
            connection.sendall(block)
    return 0.0


def _listen(lab: Lab, host: int) -> socket.socket:
    """Open a listening socket on a host. A socket stays in the namespace where it was created, whoever uses it."""
    return _run_on_hosts(lab, [(host, lambda: socket.create_server(("0.0.0.0", 0)))])[0]


def _connect(listener: socket.socket, host: int) -> socket.socket:
    port = listener.getsockname()[1]
    return socket.create_connection((str(host_outer(host)), port), timeout=_SOCKET_TIMEOUT_S)


def _run_on_hosts[Result](lab: Lab, jobs: Sequence[tuple[int, Callable[[], Result]]]) -> list[Result]:
    """Run all jobs at once, each in its host's namespace, and return their results.

    Raises:
        NetworkError: A job failed with an OSError.
    """
    futures = [namespace.start_inside(lab.namespace_of(host), job) for host, job in jobs]
    wait(futures)
    try:
        return [future.result() for future in futures]
    except OSError as error:
        raise NetworkError(f"the lab does not carry TCP: {error}") from None


class Links(msgspec.Struct, frozen=True, kw_only=True):
    """How one scenario's links performed, compared with their configuration."""

    name: str
    set_round_trip_s: float
    """The configured round trip between the first host and the last."""
    round_trip_s: float
    """The measured one."""
    one_share: float
    """The rate of a single stream from the first host to the last, as a share of the slowest link between them."""
    crowd_bps: float
    crowd_share: float
    """The total rate of the crowd's streams, as a share of the rate that the links allow."""
    link_cores: float
    """The cores that the link process used during the crowd, mostly in the kernel for forwarding and TCP."""
    core_drops: int

    def __str__(self) -> str:
        return (
            f"{self.name:<16} round trip {self.round_trip_s * 1e3:.1f} ms of {self.set_round_trip_s * 1e3:.0f} set, "
            f"one flow {self.one_share:.1%} of the rate, crowd {self.crowd_bps / 1e6:.0f} Mbit/s, "
            f"{self.crowd_share:.1%}, {self.link_cores:.2f} cores, {self.core_drops} dropped"
        )


def measure(scenario: AnyScenario, notify: ProgressLog) -> Links:
    """Build a scenario's network and measure TCP on it.

    Raises:
        BenchError: No network can be built here.
        NetworkError: The network does not carry TCP.
    """
    notify(f"{scenario.name}: {scenario.about}")
    topology = scenario.topology
    last_host = scenario.peers - 1
    single_pair = [(0, last_host)]
    crowd_pairs = [(host, (host + scenario.peers // 2) % scenario.peers) for host in range(scenario.peers)]

    with start_lab(topology) as lab:
        measured_round_trip_s = round_trip_s(lab, 0, last_host)
        single = transfer(lab, single_pair, seconds=_TRANSFER_S)
        crowd = transfer(lab, crowd_pairs, seconds=_TRANSFER_S)

    return Links(
        name=scenario.name,
        set_round_trip_s=2 * topology.one_way_s(0, last_host),
        round_trip_s=measured_round_trip_s,
        one_share=single.bps / allowed_bps(topology, single_pair),
        crowd_bps=crowd.bps,
        crowd_share=crowd.bps / allowed_bps(topology, crowd_pairs),
        link_cores=crowd.link_cpu_s / crowd.seconds,
        core_drops=single.traffic.core_drops + crowd.traffic.core_drops,
    )


def allowed_bps(topology: Topology, pairs: Sequence[tuple[int, int]]) -> float:
    """Return the highest total rate that the links allow for flows between these (source, target) pairs.

    It assumes that each host sends at most one flow and receives at most one, and that either all hosts are behind a
    border or none is.
    """
    direct_bps = 0.0
    demand_bps_by_border = [0.0] * len(topology.borders)
    for source, target in pairs:
        flow_bps = min(topology.hosts[source].rate_bps, topology.hosts[target].rate_bps)
        source_border = topology.border_index(source)
        target_border = topology.border_index(target)
        if source_border == target_border or source_border is None:
            direct_bps += flow_bps
        else:
            demand_bps_by_border[source_border] += flow_bps

    crossing_bps = sum(
        min(demand_bps, border.rate_bps)
        for demand_bps, border in zip(demand_bps_by_border, topology.borders, strict=True)
    )
    return direct_bps + crossing_bps
