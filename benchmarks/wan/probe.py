"""Checks the lab against its settings: measures round trips and plain TCP transfers through it, from inside.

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

from benchmarks.wan import namespace
from benchmarks.wan.counters import Counters
from benchmarks.wan.lab import Lab, Meter
from benchmarks.wan.topology import host_outer
from swarm.clock import process_s
from swarm.errors import NetworkError

_Found = TypeVar("_Found")
_BITS = 8
_BLOCK_BYTES = 1 << 20
_WARM_UP_SHARE = 0.25
"""Share of a transfer's time, at its start, that is not counted: TCP finds the rate, as with `iperf3 --omit`."""
_PATIENCE_S = 30.0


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
        receivers, senders = list[tuple[int, Callable[[], float]]](), list[tuple[int, Callable[[], float]]]()
        for source, target in pairs:
            listener = stack.enter_context(_listen(lab, target))
            receivers.append((target, partial(_receive, listener, seconds)))
            senders.append((source, partial(_send, listener, target, seconds)))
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
            if last_s < first_s:
                continue
            if counted_bytes == 0:  # the clock starts after this block, which is therefore not counted
                first_s = last_s
                counted_bytes = 1
                continue
            counted_bytes += count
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
