"""Small runs of `bench home`."""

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

PUBLIC = day.Setup(
    peers=50, days=1, seed=0, up_mbit=20, down_mbit=100, server_mbit=1000, nat_share=0.8, night_share=0.8
)
CHARTER = charters.with_our_keys(charters.founded_charter(10**9, 20), 0)
OPEN, HIDDEN, OTHER = map(PeerId, ("open", "hidden", "other"))
PIECE = wire.encode(wire.StateChunk(0, bytes(1024)))
PIECE_S = 8 * 4e9 / 128 / (0.94 * 20e6)


def bench(*words: str) -> Any:
    return CliRunner().invoke(app, ["bench", "home", *words])


async def three_pcs(arrivals_s: list[float]) -> HomeNetwork:
    async def note(stream: Stream) -> None:
        while True:
            await stream.receive(wire.MAX_CONTROL_BYTES)
            arrivals_s.append(monotonic_s())

    links = {
        peer: HostLink(day.Host(kind="steady", up_bps=20e6, down_bps=100e6, is_dialable=peer == OPEN))
        for peer in (OPEN, HIDDEN, OTHER)
    }
    network = HomeNetwork(0, Scale(CHARTER, 3), links)
    for peer in links:
        await network.plug_in(peer).serve(note)
    return network
