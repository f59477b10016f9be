"""Samples for the tests of `tapestry bench home`, which simulates a run of home PCs in virtual time."""

from typing import Any

from typer.testing import CliRunner

from benchmarks.home import charters, day
from benchmarks.home.links import HostLink
from benchmarks.home.network import HomeNetwork
from benchmarks.home.scale import Scale
from peers.cli.app import app
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Stream
from tests.paths import RESULTS

STORED_RESULT = RESULTS / "home/rules-0.8/home.json"
PUBLIC_RUN = day.Setup(
    peers=50, days=1, seed=0, up_mbit=20, down_mbit=100, server_mbit=1000, nat_share=0.8, night_share=0.8
)
CHARTER = charters.with_our_keys(charters.founded_charter(10**9, 20), 0)
"""What `tapestry found` chooses for a billion parameters and uplinks of 20 Mbit/s."""
DIALABLE_PC = PeerId("open")
NAT_PC = PeerId("hidden")
OTHER_NAT_PC = PeerId("other")
STATE_PIECE = wire.encode(wire.StateChunk(0, bytes(1024)))
"""A message that the simulated network counts as 1/128 of the real model's 4 GB."""
STATE_PIECE_S = 8 * 4e9 / 128 / (0.94 * 20e6)
"""How long it takes on an uplink of 20 Mbit/s, of which 94 % is payload."""


def run_bench_home(*arguments: str) -> Any:
    return CliRunner().invoke(app, ["bench", "home", *arguments])


async def connect_three_pcs(arrivals_s: list[float]) -> HomeNetwork:
    """Return a network of the three PCs above, which append the time at which any message arrives to a list."""

    async def record_arrivals(stream: Stream) -> None:
        while True:
            await stream.receive(wire.MAX_CONTROL_BYTES)
            arrivals_s.append(monotonic_s())

    links = {
        peer: HostLink(day.Host(kind="steady", up_bps=20e6, down_bps=100e6, is_dialable=peer == DIALABLE_PC))
        for peer in (DIALABLE_PC, NAT_PC, OTHER_NAT_PC)
    }
    network = HomeNetwork(0, Scale(CHARTER, len(links)), links)
    for peer in links:
        await network.plug_in(peer).serve(record_arrivals)
    return network
