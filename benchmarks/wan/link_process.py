"""The lab's own process: makes the namespaces, runs the plan, then carries packets until its parent is gone.

The namespaces have no names. This process keeps them through open descriptors, so they vanish with it. Workers inside
keep theirs a moment longer, and die with the parent, too.

Standard input brings one line, the topology; its end tells that the parent has ended. Standard output gives one line
of JSON: this process's descriptor of each namespace, or the text of the system's refusal. Started by `lab.py`; nothing
outside the new namespaces is touched.
"""

import json
import os
import random
import select
import subprocess
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from benchmarks.wan import namespace, plan
from benchmarks.wan.namespace import HEADER_BYTES, PACKET_BYTES, open_tun
from benchmarks.wan.topology import HOST_NETWORK, Topology
from swarm.clock import process_s

_NICENESS = -10
"""A late wake-up would lengthen the links, so this process gets priority where the system allows it."""
_READS_IN_A_ROW = 64
_COMMANDS = {"ip": ("ip", "-batch", "-"), "tc": ("tc", "-batch", "-"), "nft": ("nft", "-f", "-")}
_VERSION_AT = HEADER_BYTES
_SOURCE_AT = HEADER_BYTES + 12
_TARGET_AT = HEADER_BYTES + 16
_IPV4_BYTES = 20
_PREFIX = HOST_NETWORK.network_address.packed[:2]


class DelayLine:
    """Holds each packet for its delay, keeps the order, and loses some packets on purpose. No clock and no device.

    The delay depends on the pair of hosts, read from the third byte of the IPv4 addresses (see `topology.py`). Packets
    of one delay leave in the order they came, so one queue for each different delay is enough and nothing is sorted.
    """

    def __init__(self, topology: Topology) -> None:
        self._loss = topology.loss
        self._random = random.Random(topology.seed)
        hosts = range(len(topology.hosts))
        self._delays_s = {(source, target): topology.one_way_s(source, target) for source in hosts for target in hosts}
        self._queues = {delay_s: deque[tuple[float, bytes]]() for delay_s in self._delays_s.values()}

    def put(self, packet: bytes, now_s: float) -> None:
        """Takes a packet, virtio header first. Packets that are not between two hosts are dropped."""
        if len(packet) < HEADER_BYTES + _IPV4_BYTES or packet[_VERSION_AT] >> 4 != 4:
            return
        if not packet.startswith(_PREFIX, _SOURCE_AT) or not packet.startswith(_PREFIX, _TARGET_AT):
            return
        delay_s = self._delays_s.get((packet[_SOURCE_AT + 2], packet[_TARGET_AT + 2]))
        if delay_s is None or (self._loss > 0 and self._random.random() < self._loss):
            return
        self._queues[delay_s].append((now_s + delay_s, packet))

    def take_due(self, now_s: float) -> Iterator[bytes]:
        """Hands out every packet whose time has come."""
        for queue in self._queues.values():
            while queue and queue[0][0] <= now_s:
                yield queue.popleft()[1]

    def wait_s(self, now_s: float) -> float | None:
        """Seconds until the next packet is due, None when none waits."""
        first_s = min((queue[0][0] for queue in self._queues.values() if queue), default=None)
        return None if first_s is None else max(0.0, first_s - now_s)


def main() -> None:
    """Entry point of the process."""
    topology = msgspec.json.decode(sys.stdin.buffer.readline(), type=Topology)
    try:
        descriptors, tun = _build(topology)
    except OSError as error:
        cause = f"{error.strerror}: {error.filename}" if error.filename else error.strerror or str(error)
        print(json.dumps(cause), flush=True)
        return
    print(json.dumps(descriptors), flush=True)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS)
    _carry(tun, DelayLine(topology))


def _build(topology: Topology) -> tuple[dict[str, int], int]:
    descriptors = {name: namespace.enter_new() for name in plan.namespaces(topology)}
    namespace.enter(descriptors[plan.CORE])
    # A lost super packet would be dozens of losses in a row. A lab with loss therefore has no super packets.
    tun = open_tun(plan.TUN, super_packets=topology.loss == 0)
    for step in plan.steps(topology, lambda name: f"/proc/{os.getpid()}/fd/{descriptors[name]}"):
        namespace.enter(descriptors[step.namespace])
        _run(step)
    namespace.enter(descriptors[plan.CORE])
    return descriptors, tun


def _run(step: plan.Step) -> None:
    if step.tool == "sysctl":
        for line in step.lines:
            path, value = line.split("=")
            # A kernel without IPv6 has no switch to turn it off.
            if (Path("/proc/sys") / path).exists():
                (Path("/proc/sys") / path).write_text(value)
        return
    text = "\n".join(step.lines) + "\n"
    done = subprocess.run(_COMMANDS[step.tool], input=text, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        said = " ".join(done.stderr.split()) or f"exit code {done.returncode}"
        raise OSError(f"`{step.tool}` refused to build the lab's {step.namespace}: {said}")


def _carry(tun: int, line: DelayLine) -> None:
    """Moves packets until standard input ends."""
    parent = sys.stdin.fileno()
    while True:
        ready, _, _ = select.select([tun, parent], [], [], line.wait_s(process_s()))
        if parent in ready:
            return
        now_s = process_s()
        if tun in ready:
            with suppress(BlockingIOError):  # all read
                for _ in range(_READS_IN_A_ROW):
                    line.put(os.read(tun, PACKET_BYTES), now_s)
        for packet in line.take_due(now_s):
            os.write(tun, packet)


if __name__ == "__main__":
    main()
