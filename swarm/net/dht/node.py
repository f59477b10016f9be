"""Runs one node of hivemind's DHT, hardened against strangers. This is one of the two adapters to hivemind.

A run has a single DHT key, whose value is a dictionary from each peer's id (the sub-key) to its signed announcement.

hivemind's protocol trusts the id that a node claims, lets the newest entry win, and refuses a whole dictionary for one
bad entry. Each of these would let a stranger hide peers from each other, so the subclasses here override them. A node
also validates every entry that it stores or receives. It must have the run's key, a bounded size, the signature of the
peer in its sub-key, and content that `accept` allows, and all entries together must fit into one answer (`listing.py`).

This module adds one call to the protocol, `some`, which asks for a sample of the entries instead of all of them.
`sealed` always holds an encoded, signed announcement.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Annotated, Any, NamedTuple

import msgpack
import msgspec

from swarm.clock import unix_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES, Entry, EntryQuota, Listing
from swarm.net.dht.validation import MAX_ANSWER_BYTES, MAX_BAD_ENTRIES, Accept, is_valid_entry
from swarm.net.lean_hivemind import without_torch
from swarm.net.wire import MAX_ANNOUNCEMENT_BYTES, MAX_PEERS

with without_torch():
    from hivemind.dht.crypto import DHTRecord, RecordValidatorBase
    from hivemind.dht.protocol import DHTProtocol
    from hivemind.dht.routing import DHTID
    from hivemind.dht.storage import DHTLocalStorage, DictionaryDHTValue
    from hivemind.p2p import P2P, P2PContext, PeerID
    from hivemind.proto.dht_pb2 import (
        FindRequest,  # pyright: ignore[reportAttributeAccessIssue] - protobuf makes them at import
        FindResponse,  # pyright: ignore[reportAttributeAccessIssue]
        StoreRequest,  # pyright: ignore[reportAttributeAccessIssue]
        StoreResponse,  # pyright: ignore[reportAttributeAccessIssue]
    )
    from hivemind.utils import MSGPackSerializer
    from hivemind.utils.timed_storage import ValueWithExpiration


Daemon = P2P
"""hivemind's handle on a running p2pd."""
libp2p_id = lru_cache(MAX_PEERS)(PeerID.from_base58)
"""Converts a peer id for hivemind. It is cached, because base58 in Python costs more than sending a small frame."""

COPIES = 20
"""The number of nodes that keep each entry, which is also the number of neighbours named in an answer."""
_DEPTH_MODULO = 5
"""Kademlia's parameter b, which decides when a bucket of the routing table is split."""
_ANSWER_LIMIT_S = 3.0
_MAX_SUBKEY_BYTES = 80
_MAX_PEER_ID_BYTES = 64
_DICTIONARY_TYPE_CODE = 0x50
"""hivemind's msgpack type number for dictionaries."""
_ENTRY_OVERHEAD_BYTES = 16
"""The additional bytes of each entry in an answer, for its expiry time and lengths."""
_SAMPLE_DECODER = msgspec.msgpack.Decoder(
    tuple[
        Annotated[dict[PeerId, tuple[bytes, float]], msgspec.Meta(max_length=MAX_SAMPLE_ENTRIES)],
        Annotated[int, msgspec.Meta(ge=0, le=MAX_PEERS)],
    ]
)


def node_id_of(peer: PeerID) -> DHTID:
    """Return a node's position in the DHT, which is derived from its peer id.

    A random position, as in hivemind, would leave a dead node behind at each restart. And if a node could choose its
    position, it could put itself nearer to the run's key than all others.
    """
    return DHTID.generate(source=peer.to_base58())


class _Validator(RecordValidatorBase):
    """Decides which entries a node stores or believes."""

    def __init__(self, key: DHTID, accept: Accept) -> None:
        self._key = key.to_bytes()
        self._accept = accept
        self._quota = EntryQuota(MAX_ANSWER_BYTES, unix_s)

    def validate(self, record: DHTRecord) -> bool:
        if record.key != self._key or len(record.subkey) > _MAX_SUBKEY_BYTES:
            return False
        if len(record.value) > MAX_ANNOUNCEMENT_BYTES:
            return False

        try:
            peer = _FlatSerializer.loads(record.subkey)
            sealed = _FlatSerializer.loads(record.value)
        except ValueError, TypeError:
            return False
        if not (isinstance(peer, str) and isinstance(sealed, bytes)):
            return False
        if not is_valid_entry(PeerId(peer), Entry(sealed, record.expiration_time), self._accept):
            return False

        size_bytes = len(record.subkey) + len(record.value) + _ENTRY_OVERHEAD_BYTES
        return self._quota.try_reserve(PeerId(peer), size_bytes, record.expiration_time)


class _FlatSerializer(MSGPackSerializer):
    """A serializer that reads only plain values and dictionaries of them.

    hivemind's own also reads nested tuples, and two hundred levels of those, in 700 bytes, would crash the process.
    """

    @classmethod
    def loads(cls, buf: bytes) -> object:
        """Decode a plain value or a dictionary. Raises ValueError for anything else."""
        return msgpack.unpackb(buf, ext_hook=_read_dictionary, raw=False)


def _read_dictionary(code: int, data: bytes) -> DictionaryDHTValue:
    if code != _DICTIONARY_TYPE_CODE:
        raise ValueError("nothing that a DHT holds")
    _, latest_s, items = msgpack.unpackb(data, raw=False)  # Without a hook, nested values stay undecoded.
    with DictionaryDHTValue().freeze() as dictionary:
        for subkey, value, expires_s in items:
            dictionary.store(subkey, value, expires_s)
        dictionary.latest_expiration_time = latest_s
        return dictionary


class Node(NamedTuple):
    """A node's position in the DHT, and the peer that runs it."""

    position: int
    peer: PeerId


@dataclass(frozen=True)
class NodeAnswer:
    """Another node's answer to a look-up."""

    entries: Mapping[PeerId, Entry]
    """The entries by their author."""
    neighbours: Sequence[Node]
    """Other nodes near the key."""
    total: int = 0
    """The number of all entries at the node, if the answer is only a sample."""


class KademliaNode:
    """This peer's node in the DHT, and its calls to single other nodes.

    A node that cannot be dialled stores no entries for others, because they could not fetch them.
    """

    def __init__(self, protocol: _Protocol, me: PeerID, key: DHTID, *, stores_entries: bool) -> None:
        self._protocol = protocol
        self._key = key
        self.me = PeerId(me.to_base58())
        self.key = int(key)
        """The run's key. The nodes nearest to it store the run's entries."""
        self.position = int(protocol.node_id)
        """This node's position in the DHT."""
        self.stores_entries = stores_entries

    @classmethod
    async def start(cls, p2p: Daemon, run_id: str, accept: Accept, *, is_dialable: bool) -> KademliaNode:
        """Start a node for one run on a running daemon."""
        me = p2p.peer_id
        assert me is not None, "the daemon runs"
        p2p._client.control._pending_calls = _PendingCalls()  # pyright: ignore
        key = DHTID.generate(source=f"tapestry/{run_id}")
        protocol = await _Protocol.create(
            p2p,
            node_id_of(me),
            bucket_size=COPIES,
            depth_modulo=_DEPTH_MODULO,
            num_replicas=COPIES,
            wait_timeout=_ANSWER_LIMIT_S,
            client_mode=not is_dialable,
            record_validator=_Validator(key, accept),
        )
        assert isinstance(protocol, _Protocol)
        protocol.empty_key = DHTID(key ^ 1)
        # hivemind prefers its cache to its storage, and strangers can write to the cache, so both are the same store.
        protocol.storage = protocol.cache = _SampledStorage()
        return cls(protocol, me, key, stores_entries=is_dialable)

    @property
    def nearest_nodes(self) -> Sequence[Node]:
        """The known nodes that are nearest to the key, excluding this one."""
        return _genuine_nodes(self._protocol.routing_table.get_nearest_neighbors(self._key, COPIES))

    @property
    def stored_entries(self) -> Mapping[PeerId, Entry]:
        """The entries that this node stores, including its own."""
        return _read_entries(self._protocol.storage.get(self._key))

    def store_here(self, author: PeerId, entry: Entry) -> bool:
        """Store an entry at this node if it is valid, and return whether it is."""
        return self._protocol.store_locally(self._key, author, MSGPackSerializer.dumps(entry.sealed), entry.expires_s)

    def sample_here(self, asker: PeerId, named: Collection[PeerId]) -> NodeAnswer:
        """Return the entries with which this node would answer `ask_for_sample`."""
        assert isinstance(self._protocol.storage, _SampledStorage)
        entries, total = self._protocol.storage.listing.sample(asker, named, unix_s())
        return NodeAnswer(entries, (), total)

    async def ping(self, peer: PeerId) -> int | None:
        """Introduce this node to another, and return the other's position, or None if it does not answer."""
        node = await self._protocol.call_ping(libp2p_id(peer))
        return None if node is None else int(node)

    async def ask(self, peer: PeerId, *, for_nodes: bool = False) -> NodeAnswer | None:
        """Ask a node for its entries and its neighbours near the key. Return None if there is no readable answer.

        Args:
            for_nodes: Whether to ask only for neighbours, by looking up an adjacent key that has no entries.
        """
        key = self._protocol.empty_key if for_nodes else self._key
        answer = await self._protocol.call_find(libp2p_id(peer), [key])
        if not answer:
            return None
        value, neighbours = answer[key]
        return NodeAnswer(_read_entries(value), _genuine_nodes(neighbours.items()))

    async def ask_for_sample(self, peer: PeerId, named: Collection[PeerId]) -> NodeAnswer | None:
        """Like `ask`, but only for the named peers' entries, or for a sample if none is named."""
        return await self._protocol.call_some(libp2p_id(peer), self._key, named)

    async def store(self, peer: PeerId, author: PeerId, sealed: bytes, expires_s: float) -> bool:
        """Store an author's entry at the node `peer`, which may be this one. Return whether that node answered."""
        if peer == self.me:
            self.store_here(author, Entry(sealed, expires_s))
            return True
        value = MSGPackSerializer.dumps(sealed)
        answer = await self._protocol.call_store(libp2p_id(peer), [self._key], [value], [expires_s], subkeys=[author])
        return answer is not None

    async def close(self) -> None:
        """Stop the node. This waits for the daemon's answer, and so never returns if the daemon is gone."""
        await self._protocol.shutdown()


def _genuine_nodes(nodes: Iterable[tuple[DHTID, PeerID]]) -> list[Node]:
    """Return the nodes whose position follows from their peer id. Any other position was made up."""
    return [Node(int(node), PeerId(peer.to_base58())) for node, peer in nodes if node == node_id_of(peer)]


def _read_entries(stored: ValueWithExpiration[Any] | None) -> dict[PeerId, Entry]:
    """Return the entries in a dictionary that has already been validated."""
    if stored is None or not isinstance(stored.value, DictionaryDHTValue):
        return {}

    entries: dict[PeerId, Entry] = {}
    with stored.value.freeze():  # Otherwise it would drop entries according to the times that its sender wrote.
        for peer, (value, expires_s) in stored.value.items():
            sealed = _FlatSerializer.loads(value)
            if isinstance(sealed, bytes):
                entries[PeerId(peer)] = Entry(sealed, expires_s)
    return entries


class _Protocol(DHTProtocol):
    """hivemind's protocol with stricter checks, and an additional call for samples.

    Methods named `rpc_*` answer other nodes, and `call_*` ask them. The names of the former are part of the protocol.
    """

    serializer = _FlatSerializer
    empty_key: DHTID
    """A key next to the run's. It has the same neighbours, but no entries."""
    _rpc_handlers = None
    """hivemind caches the handlers on the class, and this class must not inherit its parent's list."""

    def store_locally(self, key: DHTID, subkey: str, value: bytes, expires_s: float) -> bool:
        """Store an entry at this node if it passes the same validation as at other nodes, and return whether it did."""
        is_valid = self._validate_record(key.to_bytes(), self.serializer.dumps(subkey), value, expires_s)
        return is_valid and self.storage.store_subkey(key, subkey, value, expires_s)

    def get_stub(self, peer: PeerID) -> _CheckedStub:  # pyright: ignore[reportIncompatibleMethodOverride]
        return _CheckedStub(super().get_stub(peer))

    async def rpc_find(self, request: FindRequest, context: P2PContext) -> FindResponse:
        """Answer a look-up. Raises ValueError for several keys, because hivemind would answer each repeat in full."""
        _check_single_key(request.keys)
        return await super().rpc_find(request, context)

    async def rpc_some(self, request: FindRequest, context: P2PContext) -> FindResponse:
        """Answer a request for a sample, or for the peers named in `request.keys`. Raises ValueError for too many."""
        if len(request.keys) > MAX_SAMPLE_ENTRIES:
            raise ValueError(f"{len(request.keys)} peers in one question")
        assert isinstance(self.storage, _SampledStorage)
        named = [PeerId(key.decode(errors="replace")) for key in request.keys]
        entries, total = self.storage.listing.sample(PeerId(context.remote_id.to_base58()), named, unix_s())
        # The key beside the run's has no entries, so hivemind answers with the nearest nodes alone.
        answer = await self.rpc_find(FindRequest(keys=[self.empty_key.to_bytes()], peer=request.peer), context)
        answer.results[0].value = msgspec.msgpack.encode((entries, min(total, MAX_PEERS)))
        return answer

    async def call_some(self, peer: PeerID, key: DHTID, named: Collection[PeerId]) -> NodeAnswer | None:
        """Ask a node for some of its entries, and drop the invalid ones. Return None if there is no readable answer."""
        request = FindRequest(keys=[author.encode() for author in named], peer=self.node_info)
        try:
            (result,) = (await self.get_stub(peer).rpc_some(request, timeout=_ANSWER_LIMIT_S)).results
            entries, total = _SAMPLE_DECODER.decode(result.value)
            nodes = map(DHTID.from_bytes, result.nearest_node_ids)
            neighbours = _genuine_nodes(zip(nodes, map(PeerID, result.nearest_peer_ids), strict=True))
        except Exception:  # noqa: BLE001 - like `call_find`: hivemind passes on any error of daemon or stranger
            return None

        valid: dict[PeerId, Entry] = {}
        for author, (sealed, expires_s) in entries.items():
            subkey = _FlatSerializer.dumps(author)
            if self._validate_record(key.to_bytes(), subkey, _FlatSerializer.dumps(sealed), expires_s):
                valid[author] = Entry(sealed, expires_s)
        return NodeAnswer(valid, neighbours, total)

    async def rpc_store(self, request: StoreRequest, context: P2PContext) -> StoreResponse:
        """Store another node's entry. Raises ValueError for several keys, because a run has only one."""
        _check_single_key(request.keys)
        return await super().rpc_store(request, context)

    async def call_ping(self, peer: PeerID, validate: bool = False, strict: bool = True) -> DHTID | None:
        """Return the position of a node that answers, provided that it follows from the node's peer id."""
        with suppress(AssertionError):  # hivemind asserts that the claimed id is not too long.
            node = await super().call_ping(peer, validate, strict)
            return node if node == node_id_of(peer) else None
        return None

    async def update_routing_table(self, node_id: DHTID | None, peer_id: PeerID, responded: bool = True) -> None:
        """Note whether a node responded, unless its position does not follow from its peer id."""
        if node_id is None or node_id == node_id_of(peer_id):
            await super().update_routing_table(node_id, peer_id, responded)

    def _validate_dictionary(self, key_bytes: bytes, dictionary: DictionaryDHTValue) -> bool:
        """Remove the invalid entries from a received dictionary, and accept the rest.

        Nodes notice expired entries and revoked passports at different times, so one bad entry must not spoil an
        answer. After many bad ones, the remaining entries are dropped unchecked.
        """
        refused = 0
        with dictionary.freeze():
            for subkey, (value, expires_s) in list(dictionary.items()):
                packed = self.serializer.dumps(subkey)
                if refused >= MAX_BAD_ENTRIES or not self._validate_record(key_bytes, packed, value, expires_s):
                    refused += 1
                    del dictionary[subkey]
        return True

    @classmethod
    def _get_handle_name(cls, namespace: str | None, method_name: str) -> str:
        """Return the name that hivemind's own class gives to a call, rather than one derived from this subclass."""
        return DHTProtocol._get_handle_name(namespace, method_name)


def _check_single_key(keys: Sequence[bytes]) -> None:
    if len(keys) != 1:
        raise ValueError(f"{len(keys)} keys in one question")


class _CheckedStub:
    """The calls to another node, with a check on the neighbours in its answers."""

    def __init__(self, stub: Any) -> None:
        self.rpc_ping = stub.rpc_ping
        self.rpc_store = stub.rpc_store
        self.rpc_find = partial(self._find, stub.rpc_find)
        self.rpc_some = partial(self._find, stub.rpc_some)

    @staticmethod
    async def _find(call: Any, request: FindRequest, timeout: float) -> FindResponse:
        """Make a look-up. Raises ValueError for too many or too long ids, which hivemind would take minutes to read."""
        answer = await call(request, timeout=timeout)
        for result in answer.results:
            peers = result.nearest_peer_ids
            if len(peers) > COPIES or any(len(peer) > _MAX_PEER_ID_BYTES for peer in peers):
                raise ValueError("an answer with neighbours that are none")
        return answer


class _SampledStorage(DHTLocalStorage):
    """hivemind's storage, mirrored into a `Listing` for samples."""

    def __init__(self) -> None:
        super().__init__()
        self.listing = Listing()

    def store_subkey(self, key: DHTID, subkey: str, value: bytes, expiration_time: float) -> bool:
        """Store an entry unless a longer-lived one is there, which hivemind would drop when the new one expires."""
        dictionary: ValueWithExpiration[Any] | None = self.get(key)  # The validator refuses all other kinds of value.
        existing = None if dictionary is None else dictionary.value.get(subkey)
        if existing is not None and existing.expiration_time >= expiration_time:
            return True

        sealed = _FlatSerializer.loads(value)
        if isinstance(sealed, bytes):
            self.listing.put(PeerId(subkey), sealed, expiration_time)
        return super().store_subkey(key, subkey, value, expiration_time)


class _PendingCalls(dict[object, asyncio.Future[bytes]]):
    """hivemind's table of calls that wait for p2pd, changed so that a finished call counts as absent.

    After the whole process has been paused, an answer can arrive just as its call times out. That would
    permanently end hivemind's task that reads answers.
    """

    def __contains__(self, call: object) -> bool:
        return super().__contains__(call) and not self[call].done()
