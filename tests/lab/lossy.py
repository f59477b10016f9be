"""Measures the speed of a lane (a direct TCP connection) on a distant link that loses packets: `make lab NAME=lossy`.

The two ends are real processes, a PC and a server. Routes make CUBIC the default of both. A locked route refuses BBR
with the error that an ordinary user gets from a stock kernel. Each figure is for a new connection, from its first byte
to its last. The rows "trial" hold the rate that `tapestry join` estimates. Needs what `tapestry bench wan` needs.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import uvloop
from multiaddr import Multiaddr

from benchmarks.harness import fingerprint, print_progress
from benchmarks.wan import namespace
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from benchmarks.wan.topology import Host, Topology, host_network, host_outer
from swarm.net.addresses import peer_of, tcp_address
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.link_trial import LinkTrials
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.network import fresh_identity, open_network, request_only_transport
from swarm.node.lifecycle import preflight
from swarm.sovereignty.ledger import Ledger
from tests.summary import write_summary

LINK_BPS = 20_000_000
ROUND_TRIP_S = 0.15
LOSS = 0.01
BAR_MBIT_S = LINK_BPS / 2e6
FRAME_BYTES = 400_000
"""About one chunk's result."""
SEND_S = 20.0
ROUTES = {"allowed": "congctl cubic", "refused": "congctl lock cubic"}


async def send_frames(stream: Stream) -> None:
    frame = os.urandom(FRAME_BYTES)
    until_s = time.monotonic() + SEND_S
    while time.monotonic() < until_s:
        await stream.send(frame)
    await stream.send(b"end")


async def receive_frames(stream: Stream) -> float:
    """Receive frames until the short last one, and return the rate in Mbit/s."""
    began_s = time.monotonic()
    frames = 0
    while len(await stream.receive(FRAME_BYTES)) == FRAME_BYTES:
        frames += 1
    return 8 * frames * FRAME_BYTES / (time.monotonic() - began_s) / 1e6


async def answer(stream: Stream) -> None:
    with suppress(StreamLostError):
        if await stream.receive(4) == b"up":
            await stream.send(str(await receive_frames(stream)).encode())
        else:
            await send_frames(stream)
        await stream.receive(0)


async def answer_trial(transport: AuditedTransport, stream: Stream) -> None:
    with suppress(StreamLostError, TimeoutError):
        for _ in ("hello", "request"):
            await stream.receive(FRAME_BYTES)
        await LinkTrials().serve(transport.audit(stream))


async def run_endpoint(direction: str, address: str = "") -> None:
    """Run the server, which prints its address. Or, given that address, run the PC, which prints the rate."""
    with fresh_identity() as key:
        async with open_network(key, [] if address else [tcp_address(str(host_outer(0)), 0)]) as network:
            transport = request_only_transport(network.transport, Ledger(None, time.time))
            if not address:
                await network.transport.serve(partial(answer_trial, transport) if direction == "trial" else answer)
                print((await network.transport.addresses())[0], flush=True)
                await asyncio.to_thread(sys.stdin.read)
                return
            await network.transport.connect([Multiaddr(address)])
            if direction == "trial":
                server = peer_of(Multiaddr(address))
                (await transport.open(server)).close()  # the handshake reveals the server's release
                carried = await preflight._measure_link(Caller(transport), [server])
                print(min(carried.up_bps, carried.down_bps) / 1e6, flush=True)
                return
            with closing(await network.transport.open_bulk(peer_of(Multiaddr(address)))) as stream:
                await stream.send(direction.encode())
                if direction == "up":
                    await send_frames(stream)
                print(
                    float(bytes(await stream.receive(32))) if direction == "up" else await receive_frames(stream),
                    flush=True,
                )


def mbit_s(bbr: str, loss: float, direction: str, seed: int) -> float:
    """Build a link, start both ends on it, and return the rate that the PC measures."""
    from benchmarks.wan import lab  # it loads torch, which the two ends do not need

    hosts = Host(rate_bps=10**9), Host(rate_bps=LINK_BPS)
    topology = Topology(hosts=hosts, round_trip_s=ROUND_TRIP_S, loss=loss, seed=seed, burst_bytes=16_000)
    with lab.start_lab(topology) as network, ExitStack() as stack:
        printed = ""
        for host in range(len(hosts)):
            route = f"ip route replace default via {host_network(host)[1]} {ROUTES[bbr]}"
            argv = ["sh", "-c", f'{route} && exec "$@"', "sh", sys.executable, "-m", "tests.lab.lossy"]
            start = partial(subprocess.Popen, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            inside = namespace.start_inside(
                network.namespace_of(host), partial(start, [*argv, "--end", direction, printed])
            )
            printed = stack.enter_context(inside.result()).stdout.readline().strip()
    print_progress(f"BBR {bbr}, loss {loss:.0%}, {direction}: {float(printed):.1f} Mbit/s")
    return float(printed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--out", type=Path, help="a file for the result")
    parser.add_argument("--end", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.end:
        uvloop.run(run_endpoint(*options.end))
        return
    become_root_of_a_user_namespace()
    machine = fingerprint()
    seeds = range(options.seeds)
    rows = [
        {"bbr": bbr, "loss": loss, "way": direction, "mbit_s": [mbit_s(bbr, loss, direction, seed) for seed in seeds]}
        for loss, direction in ((LOSS, "up"), (LOSS, "down"), (LOSS, "trial"))
        for bbr in ROUTES
    ]
    command = f"python -m tests.lab.lossy --seeds {options.seeds}"
    write_summary(options.out, machine, command, {"bar_mbit_s": BAR_MBIT_S, "rows": rows})
    if min(rate for row in rows for rate in row["mbit_s"] if row["way"] != "trial") < BAR_MBIT_S:
        sys.exit(f"a lane carried less than {BAR_MBIT_S:g} Mbit/s")


if __name__ == "__main__":
    main()
