"""The Kademlia DHT in which a run's peers announce themselves, tested with real libp2p daemons.

Each peer has one *entry*, its announcement. All entries of a run are stored under one key, at the few nodes whose ids
are nearest to it. A node's id follows from its peer id, so that nobody can choose to be near the key. The DHT is built
on hivemind's, and the attacker in these tests is a plain hivemind node.
"""

import asyncio
import functools
import math
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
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
from swarm.net.dht import node as node_module
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from swarm.net.dht.nearest import NearestNodes
from swarm.net.dht.node import COPIES, KademliaNode
from swarm.net.dht.validation import Accept
from tests.async_tests import in_real_time
from tests.long import LONG
from tests.unit.net.keys import make_key_file

RUN_ID = "run"
RUN_KEY = DHTID.generate(source=f"tapestry/{RUN_ID}")
LIFETIME_S = 60.0


def accept_all(peer: PeerId, entry: bytes) -> float:
    """Stand in for the check of an entry, which returns until when that is valid, or None to refuse it."""
    return math.inf


@dataclass
class Node:
    daemon: P2P
    dht: KademliaDHT

    @property
    def peer_id(self) -> PeerId:
        return get_peer_id(self.daemon)

    async def announce(self, entry: bytes, lifetime_s: float = LIFETIME_S) -> None:
        await self.dht.announce(entry, lifetime_s)

    async def look_up(self) -> set[bytes]:
        """Return all entries that this node finds, and check that none comes twice."""
        entries = await self.dht.announcements()
        assert len(set(entries)) == len(entries)
        return set(entries)


def get_peer_id(daemon: P2P | DHTNode) -> PeerId:
    return PeerId(daemon.peer_id.to_base58())


async def start_daemon(initial_peers: Sequence[Multiaddr] | None = None) -> P2P:
    """Start a daemon on loopback, with a key like a peer's.

    By default, hivemind would ask the machine's router to forward a port, and p2pd would be slow to make an RSA key.
    """
    with TemporaryDirectory() as folder:
        key_file = make_key_file(Path(folder, "peer.key"))
        return await P2P.create(
            initial_peers=initial_peers, identity_path=str(key_file), check_if_identity_free=False, nat_port_map=False
        )


@asynccontextmanager
async def start_nodes(count: int, accept: Accept = accept_all) -> AsyncIterator[list[Node]]:
    """Start DHT nodes that all enter through the first. The last one cannot be dialled, and so stores no entries."""
    first_daemon = await start_daemon()
    first_addresses = await first_daemon.get_visible_maddrs()
    other_daemons = await asyncio.gather(*(start_daemon(first_addresses) for _ in range(count - 1)))
    daemons = [first_daemon, *other_daemons]

    nodes: list[Node] = []
    try:
        for daemon in daemons:
            seeds = [] if daemon is first_daemon else [get_peer_id(first_daemon)]
            dht = await KademliaDHT.create(daemon, RUN_ID, accept, seeds, is_dialable=daemon is not daemons[-1])
            nodes.append(Node(daemon, dht))
        yield nodes
    finally:
        for node in nodes:
            await node.dht.close()
        for daemon in daemons:
            await daemon.shutdown()


@asynccontextmanager
async def start_attacker(contact: Node, node_id: DHTID | None = None) -> AsyncIterator[DHTNode]:
    """Start a plain hivemind node that is connected to `contact`, by default with a random node id."""
    daemon = await start_daemon(await contact.daemon.get_visible_maddrs())
    try:
        yield await DHTNode.create(daemon, node_id=node_id)
    finally:
        await daemon.shutdown()


@pytest.fixture
def request_counts(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How many `rpc_find` and `rpc_store` requests all nodes together have received."""
    counts: Counter[str] = Counter()

    def count_requests(name: str) -> None:
        handler = getattr(DHTProtocol, name)

        @functools.wraps(handler)  # hivemind reads the types of the messages from the annotations.
        async def counting_handler(self: DHTProtocol, request: object, context: object) -> object:
            counts[name] += 1
            return await handler(self, request, context)

        monkeypatch.setattr(DHTProtocol, name, counting_handler)

    count_requests("rpc_find")
    count_requests("rpc_store")
    return counts


@LONG
@in_real_time
async def test_every_node_sees_every_entry_and_a_lookup_asks_one_node(request_counts: Counter[str]) -> None:
    entries = [b"entry %d" % number for number in range(6)]
    async with start_nodes(len(entries)) as nodes:
        for node, entry in zip(nodes, entries, strict=True):
            await node.announce(entry)
        for node in nodes:
            assert await node.look_up() == set(entries)

        # By now, each node knows where the entries are stored.
        request_counts.clear()
        for node in nodes:
            assert await node.look_up() == set(entries)
        assert request_counts == {"rpc_find": len(nodes)}


def make_signed_entry(peer: PeerId, *, phase: str, dialable: bool) -> bytes:
    announcement = wire.Announcement(
        run_id=RUN_ID,
        peer=peer,
        region="",
        passport=bytes(1000),
        addresses=(),
        round=1,
        tokens=0,
        tokens_per_s=0.0,
        phase=phase,
        at=0.0,
        dialable=dialable,
        relays=(),
    )
    return wire.encode_sealed(wire.seal(Identity.from_seed(bytes(32)), announcement))


@LONG
@in_real_time
async def test_node_stores_a_thousand_entries_and_serves_a_sample_or_named_ones() -> None:
    peers = [PeerId(f"peer {number}") for number in range(1000)]
    auxiliary_peers = peers[:6]
    entries = {
        peer: make_signed_entry(
            peer, phase="auxiliary" if peer in auxiliary_peers else "training", dialable=index < 200
        )
        for index, peer in enumerate(peers)
    }

    def accept_listed(peer: PeerId, entry: bytes) -> float | None:
        return math.inf if peer in entries else None

    async with start_nodes(2, accept_listed) as (keeper, reader):
        # The DHT of simulations gets the same entries, and must give the same answers.
        simulated_dht = MemoryDHT()
        simulated_reader = simulated_dht.of(reader.peer_id)
        for peer, entry in entries.items():
            await keeper.dht._node.store(keeper.peer_id, peer, entry, unix_s() + LIFETIME_S)
            simulated_dht.put(peer, entry, LIFETIME_S)

        # A sample has all six auxiliary peers, six other dialable ones, and two that cannot be dialled.
        sample = await reader.dht.sample()
        assert sample == await simulated_reader.sample()
        assert len(sample.entries) == 6 + 6 + 2
        assert sample.total == len(peers)
        assert {entries[peer] for peer in auxiliary_peers} < set(sample.entries)

        # A reader can name a limited number of peers to be added to the sample.
        named_peers = [peers[777], peers[150]]
        extended_sample = await reader.dht.sample(named_peers)
        assert extended_sample == await simulated_reader.sample(named_peers)
        assert set(extended_sample.entries) - set(sample.entries) == {entries[peer] for peer in named_peers}
        assert await reader.dht._node.ask_for_sample(keeper.peer_id, peers[: MAX_SAMPLE_ENTRIES + 1]) is None

        assert await reader.look_up() == set(entries.values())

        # The reader checks each entry itself, so it drops one that has become invalid since it was stored.
        del entries[peers[777]]
        answer = await reader.dht._node.ask_for_sample(keeper.peer_id, named_peers)
        assert answer is not None
        assert list(answer.entries) == [peers[150]]


@in_real_time
async def test_a_node_that_reaches_one_far_node_sees_all_and_is_seen_by_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """As behind a proxy. The far node is not among the nearest, so the others neither ask it nor store there."""
    copies = 2
    monkeypatch.setattr(kademlia, "COPIES", copies)
    async with start_nodes(4) as nodes:
        dialable_nodes = nodes[:3]
        proxied = nodes[3]
        nearest, second_nearest, far = sorted(dialable_nodes, key=lambda node: node.dht._node.position ^ RUN_KEY)
        for node in nodes:
            await node.dht.enter([other.peer_id for other in dialable_nodes if other is not node])
        # The proxied node may ask only the far one, and forgets the others.
        proxied.dht.may_ask = lambda peer: peer == far.peer_id
        proxied.dht._nearest = NearestNodes(proxied.dht._node.key, max_nodes=copies, now_s=time.monotonic)

        await nearest.announce(b"nearest")
        await proxied.announce(b"proxied")
        await second_nearest.announce(b"second")
        assert await nearest.look_up() == {b"nearest", b"second"}

        await far.look_up()
        await far.dht.pass_on([proxied.peer_id])
        for node in (nearest, second_nearest, proxied):
            assert await node.look_up() == {b"nearest", b"second", b"proxied"}


@LONG
@in_real_time
async def test_newer_entry_replaces_the_old_one_and_expired_entries_vanish() -> None:
    async with start_nodes(3) as (first, second, reader):
        await first.announce(b"old", lifetime_s=1.0)
        await second.announce(b"short", lifetime_s=1.5)
        assert await reader.look_up() == {b"old", b"short"}

        await first.announce(b"new")
        assert await reader.look_up() == {b"new", b"short"}

        await asyncio.sleep(1.6)
        assert await reader.look_up() == {b"new"}


@LONG
@in_real_time
async def test_nodes_that_die_take_no_entry_with_them() -> None:
    async with start_nodes(6) as nodes:
        for number, node in enumerate(nodes):
            await node.announce(b"%d" % number)

        await nodes[1].daemon.shutdown()
        await nodes[2].daemon.shutdown()

        # The reader has made no lookup yet, so only its second one can know which nodes are dead.
        reader = nodes[-1]
        assert len(await reader.look_up()) == len(nodes)
        assert len(await reader.look_up()) == len(nodes)
        await reader.announce(b"again")
        assert b"again" in await nodes[3].look_up()


@in_real_time
async def test_restarted_node_is_not_counted_twice(request_counts: Counter[str]) -> None:
    async with start_nodes(3) as (restarted, other, _):
        await other.announce(b"there")

        await restarted.dht.close()
        restarted.dht = await KademliaDHT.create(restarted.daemon, RUN_ID, accept_all, [])
        await other.dht.enter([restarted.peer_id])
        assert await restarted.look_up() == {b"there"}

        request_counts.clear()
        await other.announce(b"still there")
        assert request_counts["rpc_store"] == 1


@in_real_time
async def test_old_signed_entry_does_not_hide_a_newer_one() -> None:
    valid_until_s = {b"leaving": unix_s() + 10.0}
    async with start_nodes(3, accept=lambda peer, entry: valid_until_s[entry]) as (author, second, third):
        # Anybody could store a signed entry again, with a longer lifetime than its author has given it.
        await author.announce(b"leaving", lifetime_s=300.0)
        assert not await second.look_up()

        valid_until_s[b"back"] = unix_s() + 30.0
        await author.announce(b"back", lifetime_s=30.0)
        assert await third.look_up() == {b"back"}


@in_real_time
async def test_unreadable_answer_counts_as_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def find_nothing_readable(self: DHTProtocol, peer: object, keys: object) -> dict[object, object]:
        """Return what hivemind makes of a result whose type it does not know."""
        return {}

    async with start_nodes(3) as (first, second, reader):
        await first.announce(b"one")
        await second.announce(b"two")
        assert await reader.look_up() == {b"one", b"two"}

        monkeypatch.setattr(DHTProtocol, "call_find", find_nothing_readable)

        assert await reader.look_up() == {b"one", b"two"}


@in_real_time
async def test_refused_entry_does_not_hide_other_entries() -> None:
    revoked_entries: set[bytes] = set()

    def accept_unless_revoked(peer: PeerId, entry: bytes) -> float | None:
        return None if entry in revoked_entries else math.inf

    async with start_nodes(3, accept_unless_revoked) as (first, second, reader):
        await first.announce(b"one")
        await second.announce(b"two")

        revoked_entries.add(b"one")

        assert await reader.look_up() == {b"two"}


@LONG
@in_real_time
async def test_node_with_a_forged_id_is_given_no_entries() -> None:
    id_next_to_the_key = DHTID(RUN_KEY ^ 1)
    async with start_nodes(3) as (first, second, reader), start_attacker(first, id_next_to_the_key) as attacker:
        for node in (first, second):
            assert await attacker.protocol.call_ping(node.daemon.peer_id)

        await second.announce(b"there")

        assert not attacker.protocol.storage
        assert await reader.look_up() == {b"there"}


@LONG
@in_real_time
async def test_many_forged_node_ids_displace_no_honest_node() -> None:
    async with start_nodes(3) as (first, second, _), start_attacker(first) as attacker:
        for distance in range(1, 2 * COPIES):
            attacker.protocol.node_info = NodeInfo(node_id=DHTID(RUN_KEY ^ distance).to_bytes())
            for node in (first, second):
                assert await attacker.protocol.call_ping(node.daemon.peer_id)

        # A newcomer enters through the first node. Once that is gone, it depends on the nodes it was told about.
        daemon = await start_daemon(
            [*await first.daemon.get_visible_maddrs(), *await second.daemon.get_visible_maddrs()]
        )
        newcomer = Node(daemon, await KademliaDHT.create(daemon, RUN_ID, accept_all, [first.peer_id]))
        await first.daemon.shutdown()
        await second.announce(b"there")

        assert await newcomer.look_up() == {b"there"}
        await newcomer.dht.close()
        await newcomer.daemon.shutdown()


@LONG
@in_real_time
async def test_answer_with_a_malformed_node_id_is_ignored() -> None:
    async with start_nodes(2) as (node, _), start_attacker(node) as attacker:
        attacker.protocol.node_info.node_id = bytes([1] * 21)  # A node id has 20 bytes.

        await node.dht.enter([get_peer_id(attacker)])
        await node.announce(b"there")

        assert await node.look_up() == {b"there"}


async def replay_entry(attacker: DHTNode, author: Node, entry: bytes, keepers: list[Node], lifetime_s: float) -> None:
    """Store `author`'s entry at each of `keepers`, with a lifetime that the attacker chooses."""
    for keeper in keepers:
        values = [MSGPackSerializer.dumps(entry)]
        expiry_times = [unix_s() + lifetime_s]
        assert await attacker.protocol.call_store(
            keeper.daemon.peer_id, [RUN_KEY], values, expiry_times, subkeys=[author.peer_id]
        )


@LONG
@pytest.mark.parametrize("lifetime_s", [0.2, math.nan])
@in_real_time
async def test_entry_replayed_by_a_stranger_neither_expires_nor_blocks_the_original(lifetime_s: float) -> None:
    async with start_nodes(3) as (first, second, reader), start_attacker(first) as attacker:
        await second.announce(b"two")

        await replay_entry(attacker, first, b"one", keepers=[first, second], lifetime_s=lifetime_s)
        await first.announce(b"one")
        await replay_entry(attacker, first, b"one", keepers=[first, second], lifetime_s=lifetime_s)
        await asyncio.sleep(0.3)

        assert first.dht.records == 2
        assert second.dht.records == 2
        assert await reader.look_up() == {b"one", b"two"}


@LONG
@in_real_time
async def test_malformed_neighbour_ids_are_not_parsed() -> None:
    """hivemind would convert each peer id to base 58, which takes ten seconds for one of 100 kB."""

    def name_a_huge_neighbour(*args: object, **kwargs: object) -> list[tuple[DHTID, PeerID]]:
        huge_peer_id = PeerID(b"")
        huge_peer_id._bytes = bytes([255]) * 100_000
        return [(DHTID(RUN_KEY ^ 1), huge_peer_id)]

    async with start_nodes(2) as (node, _), start_attacker(node) as attacker:
        attacker.protocol.node_info.node_id = node_module.node_id_of(attacker.peer_id).to_bytes()
        attacker.protocol.routing_table.get_nearest_neighbors = name_a_huge_neighbour
        began_s = time.monotonic()

        await node.dht.enter([get_peer_id(attacker)])
        await node.announce(b"there")

        assert await node.look_up() == {b"there"}
        assert time.monotonic() - began_s < 10.0


def pack_nested_tuples(depth: int) -> bytes:
    """Pack tuples inside each other as hivemind does. Unpacking a few hundred levels can end the process."""
    tuple_type_code = 0x40
    data = msgpack.packb([])
    for _ in range(depth):
        data = msgpack.packb(msgpack.ExtType(tuple_type_code, data))
    return data


@LONG
@pytest.mark.parametrize("subkey", [MSGPackSerializer.dumps("subkey"), DHTProtocol.IS_DICTIONARY])
@in_real_time
async def test_deeply_nested_value_is_refused_unparsed(subkey: bytes) -> None:
    async with start_nodes(2) as (node, _), start_attacker(node) as attacker:
        request = StoreRequest(
            keys=[RUN_KEY.to_bytes()],
            subkeys=[subkey],
            values=[pack_nested_tuples(depth=400)],
            expiration_time=[unix_s() + 10.0],
            in_cache=[False],
        )

        # The node may refuse the value with an error or with a negative answer.
        with suppress(P2PHandlerError):
            answer = await attacker.protocol.get_stub(node.daemon.peer_id).rpc_store(request)
            assert list(answer.store_ok) == [False]

        await node.announce(b"there")
        assert await node.look_up() == {b"there"}


@LONG
@in_real_time
async def test_request_with_a_repeated_key_is_not_answered() -> None:
    async with start_nodes(2) as (node, _), start_attacker(node) as attacker:
        await node.announce(b"there")
        target = node.daemon.peer_id

        assert await attacker.protocol.call_find(target, [RUN_KEY])
        assert await attacker.protocol.call_find(target, [RUN_KEY, RUN_KEY]) is None
        assert await attacker.protocol.call_store(target, [RUN_KEY, RUN_KEY], [b"", b""], [unix_s()] * 2) is None


@asynccontextmanager
async def start_node_in_a_thread(contact: Node) -> AsyncIterator[PeerId]:
    """Run a DHT node on an event loop of its own, so that it keeps answering while the test's loop is blocked."""
    contact_addresses = await contact.daemon.get_visible_maddrs()
    started: Future[PeerId] = Future()
    must_stop = threading.Event()

    async def serve() -> None:
        daemon = await start_daemon(contact_addresses)
        dht = await KademliaDHT.create(daemon, RUN_ID, accept_all, [])
        started.set_result(get_peer_id(daemon))
        await asyncio.to_thread(must_stop.wait)
        await dht.close()
        await daemon.shutdown()

    thread = asyncio.create_task(asyncio.to_thread(asyncio.run, serve()))
    try:
        yield await asyncio.wrap_future(started)
    finally:
        must_stop.set()
        await thread


@LONG
@in_real_time
async def test_node_can_still_send_requests_after_its_process_was_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    """When the process wakes up, the answer to a ping and its timeout are both due at once."""
    answer_ping = DHTProtocol.rpc_ping
    was_asked, may_answer = threading.Event(), threading.Event()
    may_answer.set()

    @functools.wraps(answer_ping)
    async def answer_ping_when_allowed(self: DHTProtocol, request: object, context: object) -> object:
        was_asked.set()
        await asyncio.to_thread(may_answer.wait, 30)
        return await answer_ping(self, request, context)

    async def wait_for_as_in_python_3_12(work: Awaitable[object], timeout: float | None) -> object:
        async with asyncio.timeout(timeout):
            return await work

    monkeypatch.setattr(DHTProtocol, "rpc_ping", answer_ping_when_allowed)
    monkeypatch.setattr(asyncio, "wait_for", wait_for_as_in_python_3_12)
    monkeypatch.setattr(node_module, "_ANSWER_LIMIT_S", 0.4)

    async with start_nodes(1) as (node,), start_node_in_a_thread(node) as other_peer:
        sender = await KademliaNode.start(node.daemon, "another run", accept_all, is_dialable=False)
        assert await sender.ping(other_peer)

        was_asked.clear()
        may_answer.clear()
        pending_ping = asyncio.create_task(sender.ping(other_peer))
        assert await asyncio.to_thread(was_asked.wait, 30)

        may_answer.set()  # nothing is awaited from here to the freeze, so the answer cannot be read before it
        time.sleep(0.6)  # noqa: ASYNC251 - this freezes the event loop for longer than the timeout

        assert await pending_ping is None
        assert await sender.ping(other_peer)
