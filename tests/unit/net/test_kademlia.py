"""The Kademlia DHT in which a run's peers announce themselves, tested with real daemons."""

import asyncio
import functools
import math
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress

import msgpack
import pytest
from hivemind.dht.node import DHTNode
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import P2PHandlerError
from hivemind.proto.dht_pb2 import NodeInfo, StoreRequest
from hivemind.utils import MSGPackSerializer
from multiaddr import Multiaddr

from benchmarks.memory_network import MemoryDHT
from swarm.clock import unix_s
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.dht import kademlia
from swarm.net.dht import node as keeper
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.dht.nearest import NearestNodes
from swarm.net.dht.node import COPIES, Accept, KademliaNode
from tests.long import LONG

NODES = 6
LIFETIME_S = 60.0


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How often each request was made to any node, by the request's name."""
    counted: Counter[str] = Counter()

    def counting(name: str) -> None:
        original = getattr(DHTProtocol, name)

        @functools.wraps(original)  # hivemind reads the types of messages from it
        async def call(self: DHTProtocol, request: object, context: object) -> object:
            counted[name] += 1
            return await original(self, request, context)

        monkeypatch.setattr(DHTProtocol, name, call)

    counting("rpc_find")
    counting("rpc_store")
    return counted


@asynccontextmanager
async def directories(
    count: int, accept: Accept = lambda _peer, _sealed: math.inf
) -> AsyncIterator[list[tuple[P2P, KademliaDHT]]]:
    """Start `count` DHT nodes, of which the last cannot be dialled."""
    daemons = [await P2P.create()]
    entry = await daemons[0].get_visible_maddrs()
    daemons += await asyncio.gather(*(P2P.create(initial_peers=entry) for _ in range(count - 1)))
    nodes: list[tuple[P2P, KademliaDHT]] = []
    try:
        for daemon in daemons:
            seeds = [] if daemon is daemons[0] else [PeerId(daemons[0].peer_id.to_base58())]
            is_dialable = daemon is not daemons[-1]
            dht = await KademliaDHT.create(daemon, "run", accept, seeds, is_dialable=is_dialable)
            nodes.append((daemon, dht))
        yield nodes
    finally:
        for _, dht in nodes:
            await dht.close()
        for daemon in daemons:
            await daemon.shutdown()


@LONG
def test_every_node_sees_every_entry_and_a_lookup_asks_one_node(calls: Counter[str]) -> None:
    async def look() -> None:
        async with directories(NODES) as nodes:
            entries = {f"entry {number}".encode() for number in range(NODES)}
            for (_, dht), entry in zip(nodes, sorted(entries), strict=True):
                await dht.announce(entry, LIFETIME_S)
            for _, dht in nodes:
                assert set(await dht.announcements()) == entries
            calls.clear()
            for _, dht in nodes:
                assert set(await dht.announcements()) == entries
            assert calls == {"rpc_find": NODES}

    asyncio.run(look())


@LONG
def test_node_stores_a_thousand_entries_and_serves_a_sample_or_named_ones() -> None:
    def entry(number: int) -> tuple[PeerId, bytes]:
        peer = PeerId(f"peer {number}")
        phase = "auxiliary" if number < 6 else "training"
        announcement = wire.Announcement("run", peer, "", bytes(1000), (), 1, 0, 0.0, phase, 0.0, number < 200, ())
        return peer, wire.encode_sealed(wire.seal(Identity.from_seed(bytes(32)), announcement))

    async def look() -> None:
        entries = dict(map(entry, range(1000)))
        simulated = MemoryDHT()
        async with directories(2, lambda peer, _: math.inf if peer in entries else None) as ((_, node), (_, reader)):
            for peer, sealed in entries.items():
                await node._node.store(node._node.me, peer, sealed, unix_s() + LIFETIME_S)
                simulated.put(peer, sealed, LIFETIME_S)
            view = simulated.of(reader._node.me)
            wanted = [PeerId("peer 777"), PeerId("peer 150")]
            sample = await reader.sample()
            assert sample == await view.sample()
            assert (len(sample.entries), sample.total) == (14, 1000)
            assert {entries[PeerId(f"peer {number}")] for number in range(6)} < set(sample.entries)
            named = await reader.sample(wanted)
            assert named == await view.sample(wanted)
            assert set(named.entries) - set(sample.entries) == {entries[peer] for peer in wanted}
            assert await reader._node.ask_for_sample(node._node.me, list(entries)[:65]) is None, "too many names"
            assert set(await reader.announcements()) == set(entries.values())
            del entries[wanted[0]]
            found = await reader._node.ask_for_sample(node._node.me, wanted)
            assert found is not None and list(found.entries) == wanted[1:], "the reader checks each entry itself"

    asyncio.run(look())


def test_a_node_that_reaches_one_far_node_sees_all_and_is_seen_by_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """As behind a proxy. The far node is not among the nearest, so the others neither ask it nor store there."""

    async def look() -> None:
        async with directories(4) as nodes:
            *others, proxied = (dht for _, dht in nodes)
            near, next_near, far = sorted(others, key=lambda dht: dht._node.position ^ dht._node.key)
            for dht in (*others, proxied):
                await dht.enter([each._node.me for each in others if each is not dht])
            proxied.may_ask = lambda peer: peer == far._node.me
            proxied._nearest = NearestNodes(proxied._node.key, 2, time.monotonic)  # it has heard of no other node
            await near.announce(b"near", LIFETIME_S)
            await proxied.announce(b"proxied", LIFETIME_S)
            await next_near.announce(b"next", LIFETIME_S)
            assert set(await near.announcements()) == {b"near", b"next"}
            await far.announcements()
            await far.pass_on([proxied._node.me])
            for dht in (near, next_near, proxied):
                assert set(await dht.announcements()) == {b"near", b"next", b"proxied"}

    monkeypatch.setattr(kademlia, "COPIES", 2)
    asyncio.run(look())


@LONG
def test_newer_entry_replaces_the_old_one_and_expired_entries_vanish() -> None:
    async def look() -> None:
        async with directories(3) as ((_, one), (_, two), (_, three)):
            await one.announce(b"old", 1.0)
            await two.announce(b"short", 1.5)
            assert set(await three.announcements()) == {b"old", b"short"}
            await one.announce(b"new", LIFETIME_S)
            assert set(await three.announcements()) == {b"new", b"short"}
            await asyncio.sleep(1.6)
            assert set(await three.announcements()) == {b"new"}

    asyncio.run(look())


@LONG
def test_nodes_that_die_take_no_entry_with_them() -> None:
    async def look() -> None:
        async with directories(NODES) as nodes:
            for number, (_, dht) in enumerate(nodes):
                await dht.announce(b"%d" % number, LIFETIME_S)
            for daemon, _ in nodes[1:3]:
                await daemon.shutdown()
            fresh = nodes[-1][1]  # it has made no lookup yet
            assert len(await fresh.announcements()) == NODES
            assert len(await fresh.announcements()) == NODES
            await fresh.announce(b"again", LIFETIME_S)
            assert b"again" in await nodes[3][1].announcements()

    asyncio.run(look())


def test_restarted_node_is_not_counted_twice(calls: Counter[str]) -> None:
    async def look() -> None:
        async with directories(3) as nodes:
            (daemon, first), (_, other), _ = nodes
            await other.announce(b"there", LIFETIME_S)
            await first.close()
            again = await KademliaDHT.create(daemon, "run", lambda _peer, _sealed: math.inf, [])
            nodes[0] = (daemon, again)
            await other.enter([PeerId(daemon.peer_id.to_base58())])
            assert set(await again.announcements()) == {b"there"}
            calls.clear()
            await other.announce(b"still there", LIFETIME_S)
            assert calls["rpc_store"] == 1

    asyncio.run(look())


def test_old_signed_entry_does_not_hide_a_newer_one() -> None:
    async def look() -> None:
        signed_until_s = {b"leaving": unix_s() + 10.0}
        async with directories(3, lambda _peer, sealed: signed_until_s[sealed]) as ((_, one), (_, two), (_, three)):
            await one.announce(b"leaving", 300.0)  # as any node could store it again, to last longer
            assert not await two.announcements()
            signed_until_s[b"back"] = unix_s() + 30.0
            await one.announce(b"back", 30.0)
            assert set(await three.announcements()) == {b"back"}

    asyncio.run(look())


def test_unreadable_answer_counts_as_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def look() -> None:
        async with directories(3) as ((_, one), (_, two), (_, three)):
            await one.announce(b"one", LIFETIME_S)
            await two.announce(b"two", LIFETIME_S)
            assert len(await three.announcements()) == 2
            monkeypatch.setattr(DHTProtocol, "call_find", _unreadable)
            assert len(await three.announcements()) == 2

    asyncio.run(look())


async def _unreadable(_self: DHTProtocol, _peer: object, _keys: object) -> dict[object, object]:
    """hivemind's answer to a result whose type it does not know."""
    return {}


KEY = DHTID.generate(source="tapestry/run")


@asynccontextmanager
async def stranger(acquaintance: P2P, node: DHTID | None = None) -> AsyncIterator[DHTNode]:
    """A plain hivemind node, by default with a node id that hivemind has drawn."""
    daemon = await P2P.create(initial_peers=await acquaintance.get_visible_maddrs())
    try:
        yield await DHTNode.create(daemon, node_id=node)
    finally:
        await daemon.shutdown()


@LONG
def test_node_with_a_forged_id_is_given_no_entries() -> None:
    async def look() -> None:
        async with directories(3) as nodes, stranger(nodes[0][0], DHTID(KEY ^ 1)) as liar:
            (first, _), (second, honest), (_, other) = nodes
            for peer in (first.peer_id, second.peer_id):
                assert await liar.protocol.call_ping(peer)
            await honest.announce(b"there", LIFETIME_S)
            assert not liar.protocol.storage
            assert set(await other.announcements()) == {b"there"}

    asyncio.run(look())


@LONG
def test_many_forged_node_ids_displace_no_honest_node() -> None:
    async def look() -> None:
        async with directories(3) as nodes, stranger(nodes[0][0]) as liar:
            (first, _), (second, honest), _ = nodes
            for number in range(1, 2 * COPIES):
                liar.protocol.node_info = NodeInfo(node_id=DHTID(KEY ^ number).to_bytes())
                for peer in (first.peer_id, second.peer_id):
                    assert await liar.protocol.call_ping(peer)
            ways = [*await first.get_visible_maddrs(), *await second.get_visible_maddrs()]
            daemon = await P2P.create(initial_peers=ways)
            seeds = [PeerId(first.peer_id.to_base58())]
            newcomer = await KademliaDHT.create(daemon, "run", lambda _peer, _sealed: math.inf, seeds)
            await first.shutdown()  # the newcomer has only heard of others
            await honest.announce(b"there", LIFETIME_S)
            assert set(await newcomer.announcements()) == {b"there"}
            await newcomer.close()
            await daemon.shutdown()

    asyncio.run(look())


@LONG
def test_answer_with_a_malformed_node_id_is_ignored() -> None:
    async def look() -> None:
        async with directories(2) as ((first, dht), _), stranger(first) as liar:
            liar.protocol.node_info.node_id = bytes([1] * 21)
            await dht.enter([PeerId(liar.peer_id.to_base58())])
            await dht.announce(b"there", LIFETIME_S)
            assert set(await dht.announcements()) == {b"there"}

    asyncio.run(look())


@LONG
@pytest.mark.parametrize("lifetime_s", [0.2, math.nan])
def test_entry_replayed_by_a_stranger_neither_expires_nor_blocks_the_original(lifetime_s: float) -> None:
    async def look() -> None:
        async with directories(3) as nodes, stranger(nodes[0][0]) as liar:
            (first, one), (second, two), (_, three) = nodes

            async def store_again(sealed: bytes) -> None:
                for keeper in (first.peer_id, second.peer_id):
                    again = [MSGPackSerializer.dumps(sealed)], [unix_s() + lifetime_s]
                    assert await liar.protocol.call_store(keeper, [KEY], *again, subkeys=[first.peer_id.to_base58()])

            await two.announce(b"two", LIFETIME_S)
            await store_again(b"one")
            await one.announce(b"one", LIFETIME_S)
            await store_again(b"one")
            await asyncio.sleep(0.3)
            assert (one.records, two.records) == (2, 2)
            assert set(await three.announcements()) == {b"one", b"two"}

    asyncio.run(look())


@LONG
def test_malformed_neighbour_ids_are_not_parsed() -> None:
    """hivemind would write each id in base 58, for which it takes a second at 30 kB and ten at 100."""

    async def look() -> None:
        async with directories(2) as ((first, dht), _), stranger(first) as liar:
            node_id = keeper.node_id_of(liar.peer_id).to_bytes()
            liar.protocol.node_info.node_id = node_id

            def get_nearest_neighbors(*_args: object, **_more: object) -> list[tuple[DHTID, PeerID]]:
                peer = PeerID(b"")
                peer._bytes = bytes([255]) * 100_000
                return [(DHTID(KEY ^ 1), peer)]

            liar.protocol.routing_table.get_nearest_neighbors = get_nearest_neighbors
            began_s = time.monotonic()
            await dht.enter([PeerId(liar.peer_id.to_base58())])
            await dht.announce(b"there", LIFETIME_S)
            assert set(await dht.announcements()) == {b"there"}
            assert time.monotonic() - began_s < 10.0

    asyncio.run(look())


def nested(depth: int) -> bytes:
    """Tuples nested `depth` deep, as hivemind packs them. Without a limit, a few hundred can end the process."""
    data = msgpack.packb([])
    for _ in range(depth):
        data = msgpack.packb(msgpack.ExtType(0x40, data))
    return data


@LONG
@pytest.mark.parametrize("tag", [MSGPackSerializer.dumps("subkey"), DHTProtocol.IS_DICTIONARY])
def test_deeply_nested_value_is_refused_unparsed(tag: bytes) -> None:
    async def look() -> None:
        async with directories(2) as ((first, dht), _), stranger(first) as liar:
            store = StoreRequest(
                keys=[KEY.to_bytes()],
                subkeys=[tag],
                values=[nested(400)],
                expiration_time=[unix_s() + 10.0],
                in_cache=[False],
            )
            with suppress(P2PHandlerError):
                assert list((await liar.protocol.get_stub(first.peer_id).rpc_store(store)).store_ok) == [False]
            await dht.announce(b"there", LIFETIME_S)
            assert set(await dht.announcements()) == {b"there"}

    asyncio.run(look())


@LONG
def test_request_with_a_repeated_key_is_not_answered() -> None:
    async def look() -> None:
        async with directories(2) as ((first, dht), _), stranger(first) as liar:
            await dht.announce(b"there", LIFETIME_S)
            assert await liar.protocol.call_find(first.peer_id, [KEY])
            assert await liar.protocol.call_find(first.peer_id, [KEY, KEY]) is None
            assert await liar.protocol.call_store(first.peer_id, [KEY] * 2, [b""] * 2, [unix_s()] * 2) is None

    asyncio.run(look())


def test_refused_entry_does_not_hide_other_entries() -> None:
    async def look() -> None:
        revoked: set[bytes] = set()
        async with directories(3, lambda _peer, sealed: None if sealed in revoked else math.inf) as nodes:
            (_, one), (_, two), (_, three) = nodes
            await one.announce(b"one", LIFETIME_S)
            await two.announce(b"two", LIFETIME_S)
            revoked.add(b"one")
            assert set(await three.announcements()) == {b"two"}

    asyncio.run(look())


@LONG
def test_node_can_still_send_requests_after_its_process_was_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other one answers meanwhile, from a loop of its own."""
    original = DHTProtocol.rpc_ping

    @functools.wraps(original)
    async def rpc_ping(self: DHTProtocol, request: object, context: object) -> object:
        await asyncio.sleep(0.1)
        return await original(self, request, context)

    async def wait_for(work: Awaitable[object], timeout: float | None) -> object:
        """The implementation of Python 3.12."""
        async with asyncio.timeout(timeout):
            return await work

    monkeypatch.setattr(DHTProtocol, "rpc_ping", rpc_ping)
    monkeypatch.setattr(asyncio, "wait_for", wait_for)
    monkeypatch.setattr(keeper, "_ANSWER_LIMIT_S", 0.4)
    told: Future[P2P] = Future()
    is_over = threading.Event()

    async def answer(entry: Sequence[Multiaddr]) -> None:
        daemon = await P2P.create(initial_peers=entry)
        dht = await KademliaDHT.create(daemon, "run", lambda _peer, _sealed: math.inf, [])
        told.set_result(daemon)
        await asyncio.to_thread(is_over.wait)
        await dht.close()
        await daemon.shutdown()

    async def look() -> None:
        async with directories(1) as ((daemon, _),):
            other = asyncio.create_task(asyncio.to_thread(asyncio.run, answer(await daemon.get_visible_maddrs())))
            try:
                peer = PeerId((await asyncio.wrap_future(told)).peer_id.to_base58())
                asking = await KademliaNode.start(
                    daemon, "another run", lambda _peer, _sealed: math.inf, is_dialable=False
                )
                assert await asking.ping(peer)
                question = asyncio.create_task(asking.ping(peer))
                await asyncio.sleep(0.05)
                time.sleep(0.6)  # noqa: ASYNC251 - everything here stands still
                assert await question is None
                assert await asking.ping(peer)
            finally:
                is_over.set()
                await other

    asyncio.run(look())
