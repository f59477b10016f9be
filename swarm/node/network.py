"""The one start-up of the network, for peers, bootstrap nodes, observers and benchmarks: p2pd, transport, DHT."""

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from multiaddr import Multiaddr

from swarm.clock import unix_s
from swarm.identity.peer_id import PeerId
from swarm.net.daemon import Daemon
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.libp2p import LibP2PTransport
from swarm.node.announcements import kept_until_s
from swarm.node.charters import quiet
from swarm.state.run import Run

_NOWHERE = Multiaddr("/ip4/127.0.0.1/tcp/0")


@dataclass(frozen=True)
class Network:
    daemon: Daemon
    transport: LibP2PTransport
    stack: AsyncExitStack
    """Takes whatever must be closed before the transport."""

    async def join_dht(
        self, run_now: Callable[[], Run], seeds: Sequence[PeerId], *, is_dialable: bool = True
    ) -> KademliaDHT:
        """Joins the run's DHT through connected peers. `run_now` gives the rules by which entries are judged."""

        def accept(peer: PeerId, data: bytes) -> float | None:
            return kept_until_s(data, peer, run_now(), unix_s())

        dht = await KademliaDHT.create(self.transport.p2p, run_now().id, accept, seeds, is_dialable=is_dialable)
        self.stack.push_async_callback(dht.close)
        return dht


@asynccontextmanager
async def open_network(
    identity: Path, listen: Sequence[Multiaddr], say: Callable[[str], None] = quiet, *, has_lanes: bool = True
) -> AsyncGenerator[Network]:
    """Runs p2pd with the key file `identity`. With an empty `listen`, no other machine can dial it.

    Raises:
        NetworkError: an address cannot be listened on, or the daemon does not start.
    """
    async with AsyncExitStack() as stack:
        daemon = await Daemon.start(identity=identity, listen=listen or [_NOWHERE], say=say)
        stack.callback(daemon.stop)
        transport = await LibP2PTransport.attach(daemon.control, listen if has_lanes else (), say)
        stack.push_async_callback(transport.close)
        yield Network(daemon, transport, stack)
