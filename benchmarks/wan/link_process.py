"""The child process that builds the WAN lab's network and then delays its packets. `lab.py` starts it.

The lab is an emulated network of Linux namespaces. Its central router, the *core*, sends packets to a TUN device, from
which this process reads them and to which it writes them back after their delay.

The namespaces have no names. Only this process's open descriptors keep them alive, so they disappear with it. A
benchmark's worker process keeps the namespace that it runs in a moment longer, but workers also die with the parent.
Nothing outside the new namespaces is changed.

The parent writes the topology to standard input as one line of JSON, and the end of standard input means that the
parent has exited. This process answers with one line of JSON on standard output: either its descriptor for each
namespace, or an error message.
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
_MAX_READS_IN_A_ROW = 64
_COMMANDS = {"ip": ("ip", "-batch", "-"), "tc": ("tc", "-batch", "-"), "nft": ("nft", "-f", "-")}

# A packet from the TUN device starts with a virtio header, and the IPv4 header follows it.
_VERSION_OFFSET = HEADER_BYTES
_SOURCE_OFFSET = HEADER_BYTES + 12
_TARGET_OFFSET = HEADER_BYTES + 16
_IPV4_HEADER_BYTES = 20
_HOST_PREFIX = HOST_NETWORK.network_address.packed[:2]
"""The first two bytes of every host's address. The third byte is the host's index."""


class DelayLine:
    """A queue that holds each packet for the delay between its two hosts, and drops some packets on purpose.

    Packets with the same delay leave in the order in which they arrived, so one FIFO queue for each distinct delay is
    enough and nothing needs sorting. The class does no I/O, and the caller supplies the time.
    """

    def __init__(self, topology: Topology) -> None:
        self._loss = topology.loss
        self._random = random.Random(topology.seed)
        hosts = range(len(topology.hosts))
        self._delays_s = {(source, target): topology.one_way_s(source, target) for source in hosts for target in hosts}
        self._queues = {delay_s: deque[tuple[float, bytes]]() for delay_s in self._delays_s.values()}

    def put(self, packet: bytes, now_s: float) -> None:
        """Queue a packet that starts with its virtio header. Anything but IPv4 between two hosts is dropped."""
        if len(packet) < HEADER_BYTES + _IPV4_HEADER_BYTES or packet[_VERSION_OFFSET] >> 4 != 4:
            return
        if not packet.startswith(_HOST_PREFIX, _SOURCE_OFFSET) or not packet.startswith(_HOST_PREFIX, _TARGET_OFFSET):
            return

        source = packet[_SOURCE_OFFSET + 2]
        target = packet[_TARGET_OFFSET + 2]
        delay_s = self._delays_s.get((source, target))
        if delay_s is None:
            return
        if self._loss > 0 and self._random.random() < self._loss:
            return
        self._queues[delay_s].append((now_s + delay_s, packet))

    def take_due(self, now_s: float) -> Iterator[bytes]:
        """Remove and yield every packet whose delay has passed."""
        for queue in self._queues.values():
            while queue and queue[0][0] <= now_s:
                _, packet = queue.popleft()
                yield packet

    def wait_s(self, now_s: float) -> float | None:
        """Return the seconds until the next packet is due, or None if no packet is queued."""
        next_due_s = min((queue[0][0] for queue in self._queues.values() if queue), default=None)
        return None if next_due_s is None else max(0.0, next_due_s - now_s)


def main() -> None:
    """Build the network, report the outcome to the parent, and forward packets until the parent exits."""
    topology = msgspec.json.decode(sys.stdin.buffer.readline(), type=Topology)
    try:
        descriptors, tun = _build_network(topology)
    except OSError as error:
        print(json.dumps(_describe_error(error)), flush=True)
        return
    print(json.dumps(descriptors), flush=True)

    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS)
    _forward_packets(tun, DelayLine(topology))


def _describe_error(error: OSError) -> str:
    if error.filename:
        return f"{error.strerror}: {error.filename}"
    return error.strerror or str(error)


def _build_network(topology: Topology) -> tuple[dict[str, int], int]:
    """Create and configure the namespaces. Return their descriptors by name, and that of the core's TUN device."""
    descriptors = {name: namespace.enter_new() for name in plan.namespaces(topology)}

    def path_of(name: str) -> str:
        return f"/proc/{os.getpid()}/fd/{descriptors[name]}"

    namespace.enter(descriptors[plan.CORE])
    # A *super packet* is one of up to 64 KB that the kernel has not yet cut to the size of the wire. Losing one would
    # be dozens of losses in a row, so a lab with loss has no super packets.
    tun = open_tun(plan.TUN, super_packets=topology.loss == 0)

    for step in plan.steps(topology, path_of):
        namespace.enter(descriptors[step.namespace])
        _run_step(step)
    namespace.enter(descriptors[plan.CORE])
    return descriptors, tun


def _run_step(step: plan.Step) -> None:
    """Run one step of the plan in the current namespace, and raise OSError if it fails."""
    if step.tool == "sysctl":
        for line in step.lines:
            name, value = line.split("=")
            path = Path("/proc/sys") / name
            # A kernel without IPv6 has no switch to turn it off.
            if path.exists():
                path.write_text(value, encoding="utf-8")
        return

    script = "\n".join(step.lines) + "\n"
    process = subprocess.run(_COMMANDS[step.tool], input=script, capture_output=True, text=True, check=False)
    if process.returncode != 0:
        reason = " ".join(process.stderr.split()) or f"exit code {process.returncode}"
        raise OSError(f"`{step.tool}` refused to build the lab's {step.namespace}: {reason}")


def _forward_packets(tun: int, delay_line: DelayLine) -> None:
    """Pass packets from the TUN device through the delay line and back, until standard input ends."""
    parent = sys.stdin.fileno()
    while True:
        ready, _, _ = select.select([tun, parent], [], [], delay_line.wait_s(process_s()))
        if parent in ready:
            return

        now_s = process_s()
        if tun in ready:
            with suppress(BlockingIOError):  # the device has no more packets
                for _ in range(_MAX_READS_IN_A_ROW):
                    delay_line.put(os.read(tun, PACKET_BYTES), now_s)
        for packet in delay_line.take_due(now_s):
            os.write(tun, packet)


if __name__ == "__main__":
    main()
