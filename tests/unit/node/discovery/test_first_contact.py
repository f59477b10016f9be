"""A peer that starts without a state and reaches nobody keeps dialling remembered peers until one answers."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from multiaddr import Multiaddr

from benchmarks.memory_network import MemoryDHT
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net.transport import StreamLostError
from swarm.node.chain_sync import CATCH_UP_TRIES
from swarm.node.discovery.contacts import Contacts
from swarm.node.discovery.entry import MAX_REMEMBERED_DIALLED
from tests.async_tests import in_virtual_time
from tests.charters import consortium_charter
from tests.simulation import SimPeer, Simulation, peer_identity
from tests.unit.node.discovery.sample_announcements import address_of

# The numbers of the peers.
FOUNDER = 0
NEWCOMER = 1
OFFLINE_SERVER = 99
FOUNDER_IS_ONLINE_FROM_S = 12.0


class FakeNetwork:
    """The transport and the DHT of the newcomer's `Contacts`. Only the founder can be dialled, and not at first."""

    peer_id = peer_identity(NEWCOMER).peer_id

    def __init__(self) -> None:
        self.dht_entry_points: list[PeerId] = []

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        is_founder_online = asyncio.get_running_loop().time() >= FOUNDER_IS_ONLINE_FROM_S
        if list(addresses) != [address_of(FOUNDER)] or not is_founder_online:
            raise StreamLostError("refused")

    async def enter(self, entry_points: Sequence[PeerId]) -> None:
        self.dht_entry_points += entry_points


async def start_newcomer(simulation: Simulation, network: Any, remembered_peers: Sequence[int]) -> SimPeer:
    """Start a peer that finds nobody in the DHT, and so depends on the peers that it remembers."""
    addresses = {peer_identity(number).peer_id: [address_of(number)] for number in remembered_peers}
    book: Any = SimpleNamespace(addresses_by_peer=lambda: addresses)
    contacts = Contacts(
        transport=network,
        dht=network,
        engine=None,  # pyright: ignore[reportArgumentType]
        sink=lambda event: None,
        book=book,
        joins=[address_of(OFFLINE_SERVER)],
    )

    simulation.dht = MemoryDHT()
    peer = await simulation.start(NEWCOMER)
    assert peer.task is not None
    assert peer.engine is not None

    # Replace the simulation's own start of the engine by one without initial contacts.
    peer.task.cancel()
    await peer.engine.start((), contacts.reconnect)
    return peer


@in_virtual_time
async def test_state_is_fetched_from_any_known_peer_that_comes_online() -> None:
    simulation = Simulation(consortium_charter(1))
    await simulation.start(FOUNDER)
    await simulation.until_round(1)
    network = FakeNetwork()
    # The founder is in the middle of 63 offline peers, so it is not in the first batch that is dialled.
    remembered_peers = [*range(200, 240), FOUNDER, *range(300, 323)]

    newcomer = await start_newcomer(simulation, network, remembered_peers)

    assert network.dht_entry_points[0] == simulation.peers[FOUNDER].id
    assert newcomer.engine is not None
    assert newcomer.engine.head.round >= 1
    # The newcomer makes about one try a second.
    assert FOUNDER_IS_ONLINE_FROM_S < asyncio.get_running_loop().time() < CATCH_UP_TRIES
    await simulation.finish()


@in_virtual_time
async def test_waiting_ends_with_a_network_error_if_no_peer_answers() -> None:
    simulation = Simulation(consortium_charter(1))
    offline_peers = range(200, 200 + MAX_REMEMBERED_DIALLED)

    with pytest.raises(NetworkError):
        await start_newcomer(simulation, FakeNetwork(), offline_peers)

    await simulation.finish()
