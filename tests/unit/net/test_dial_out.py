"""Tests a peer without the libp2p daemon among nodes that have one: the DHT, relays, admission and restarts."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

import pytest

from swarm.clock import unix_s
from swarm.errors import ProtocolError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import daemon, wire
from swarm.net.addresses import tcp_address
from swarm.net.base_transport import DHT_PROTOCOL
from swarm.net.calls import Caller
from swarm.net.dht.delegated import DelegatedDHT
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES, Entry
from swarm.net.dial_out import DialOutTransport
from swarm.net.slots import Priority
from swarm.net.tcp.lane import Lane
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.network import Network, listen_addresses, open_network
from swarm.node.lifecycle.config import ANY_PORT
from tests.async_tests import in_real_time
from tests.simulation import peer_identity
from tests.unit.net import relay_network
from tests.unit.net.relay_network import BO, CY, HUB, LONG_SECRET, EchoPeer
from tests.unit.net.session_server import LOOPBACK, echo, is_echoed, start_session_server, wait_until

LIFETIME_S = 60.0


def accept_own_id(author: PeerId, sealed: bytes) -> float | None:
    """Stand in for the check of signature and passport: a valid announcement is its author's id."""
    return unix_s() + LIFETIME_S if sealed == author.encode() else None


class Machines:
    """Starts nodes with a daemon and peers without one, all on loopback."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self._folder = folder
        self.stack = stack

    async def start_node(self, identity: Identity, port: int = 0) -> Network:
        key = self._folder / identity.peer_id
        if not key.exists():
            identity.save(key)
        return await self.stack.enter_async_context(open_network(key, [tcp_address(LOOPBACK, port)]))

    async def start_peer(self, identity: Identity, node: Network) -> DialOutTransport:
        peer = DialOutTransport(identity, lambda text: None)
        self.stack.push_async_callback(peer.close)
        await peer.connect(await node.transport.addresses())
        return peer

    async def start_echo(self, transport: DialOutTransport, identity: Identity) -> EchoPeer:
        peer = EchoPeer(transport, identity, dialable=identity is HUB)
        peer.server.priorities = transport.priorities
        self.stack.push_async_callback(peer.relayed.close)
        await peer.start()
        return peer


@asynccontextmanager
async def start_machines(folder: Path) -> AsyncIterator[Machines]:
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        yield Machines(folder, stack)


async def reaches(caller: EchoPeer, callee: Identity) -> bool:
    with closing(await caller.open_echo_stream(callee, is_bulk=True)) as stream:
        return await relay_network.is_echoed(stream, LONG_SECRET)


@in_real_time
async def test_undialable_peers_with_and_without_a_daemon_meet_at_a_relay(tmp_path: Path) -> None:
    async with start_machines(tmp_path) as machines:
        node = await machines.start_node(HUB)
        hub = await machines.start_echo(node.transport, HUB)
        bo = await machines.start_echo(await machines.start_peer(BO, node), BO)
        cy = await machines.start_echo((await machines.start_node(CY)).transport, CY)
        await cy.direct.connect(await node.transport.addresses())
        di = await machines.start_echo(await machines.start_peer(peer_identity(3), node), peer_identity(3))
        for peer in (bo, cy):
            peer.relayed.park_at([HUB.peer_id], host="")
        await wait_until(lambda: len(hub.relay._parked) == 2)

        for caller, callee in ((di, BO), (cy, BO), (bo, CY), (hub, BO)):
            assert await reaches(caller, callee)

        # A session admits nobody, and only a passport gives priority.
        stranger = Identity.generate()
        strangers_peer = await machines.start_echo(await machines.start_peer(stranger, node), stranger)
        with pytest.raises(ProtocolError, match="refused"):
            await Caller(strangers_peer.transport, bo.hello).ask(HUB.peer_id, wire.GetStatus(), wire.Status, 1000, 30)
        assert node.transport.priorities.of(stranger.peer_id) == Priority.STRANGER
        assert node.transport.priorities.of(BO.peer_id) == Priority.MEMBER


@in_real_time
async def test_streams_and_lanes_work_again_after_the_node_has_restarted(tmp_path: Path) -> None:
    async with start_machines(tmp_path) as machines:
        node = await machines.start_node(HUB)
        await node.transport.serve(echo)
        peer = await machines.start_peer(BO, node)
        assert await is_echoed(await peer.open_bulk(HUB.peer_id))

        await node.stack.aclose()
        await wait_until(lambda: not peer.sessions.live())
        with pytest.raises(StreamLostError, match="not running"):
            await peer.open(HUB.peer_id)
        restarted = await machines.start_node(HUB, node.transport.port.number)
        await restarted.transport.serve(echo)

        lane = await peer.open_bulk(HUB.peer_id)
        assert isinstance(lane, Lane)
        assert await is_echoed(lane)


@in_real_time
async def test_a_node_that_is_no_holder_publishes_and_looks_up_for_a_peer(tmp_path: Path) -> None:
    async with start_machines(tmp_path) as machines:
        holders_node = await machines.start_node(CY)
        holder = await holders_node._start_dht_node("run", accept_own_id, is_dialable=True)
        node = await machines.start_node(HUB)
        await node.transport.connect(await holders_node.transport.addresses())
        nodes_dht = await node._start_dht_node("run", accept_own_id, is_dialable=False)
        await nodes_dht.enter([CY.peer_id])
        dht = DelegatedDHT(await machines.start_peer(BO, node), accept_own_id)

        await dht.announce(BO.peer_id.encode(), LIFETIME_S)
        await wait_until(lambda: holder.records == 1)
        others = [PeerId(f"peer {number}") for number in range(100)]
        for other in others:
            holder.store_here(other, Entry(other.encode(), unix_s() + LIFETIME_S))

        sample = await dht.sample()
        assert 0 < len(sample.entries) <= MAX_SAMPLE_ENTRIES
        assert sample.total == 101
        assert await dht.announcement_of(others[-1]) == others[-1].encode()
        assert len(await dht.announcements()) == 101

        # The node refuses another peer's entry, impossible expiry times, and too long a question.
        assert not await dht._store(HUB.peer_id, wire.StoreEntry(CY.peer_id.encode(), unix_s() + LIFETIME_S))
        for expires_s in (math.nan, math.inf, 0.0, unix_s() + 2 * LIFETIME_S):
            assert not await dht._store(HUB.peer_id, wire.StoreEntry(BO.peer_id.encode(), expires_s))
        assert not await dht._fetch(HUB.peer_id, wire.GetEntries(tuple(others)))


@pytest.mark.parametrize(
    ("copies", "total", "believed"), [(1, 4, (b"valid",)), (MAX_SAMPLE_ENTRIES, 4, ()), (1, wire.MAX_PEERS + 1, ())]
)
@in_real_time
async def test_a_peer_believes_only_valid_entries_of_a_bounded_answer(
    copies: int, total: int, believed: tuple[bytes, ...]
) -> None:
    soon_s = unix_s() + LIFETIME_S
    entries = (
        ("forged", b"x", soon_s),
        ("nan", b"nan", math.nan),
        ("late", b"late", 2 * soon_s),
        ("valid", b"valid", soon_s),
    )

    async def answer(stream: Stream) -> None:
        await stream.send(wire.encode(wire.EntriesAre(copies * entries, total)))

    async with start_session_server() as server:
        server.sessions.handlers[DHT_PROTOCOL] = answer
        dht = DelegatedDHT(await server.connect_peer(), accept_own_id)

        assert (await dht.sample()).entries == believed


@in_real_time
async def test_a_machine_without_the_daemon_refuses_to_listen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon, "find_spec", lambda name: None)

    assert listen_addresses(ANY_PORT) == []
    async with start_machines(tmp_path) as machines:
        with pytest.raises(UsageError, match=r"only dials out.*WSL2"):
            await machines.start_node(HUB)
