"""One node of hivemind's DHT, protected from strangers. One of the two hivemind adapters.

hivemind's protocol trusts the id that a node names, lets the newest entry win, and refuses a whole dictionary for one
bad entry. Each of these would let a stranger hide peers from each other.

A node checks every record that it keeps or receives: a known key, a bounded size, a statement signed by the peer in the
sub-key, and content that `accept` allows. It refuses all others, and more than fits into one answer (`listing.py`).
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Annotated, Any

import msgpack
import msgspec

from swarm.clock import unix_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import WHOLE_ENTRIES, EntryQuota, Listing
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
"""hivemind converts to and from base58 in Python, which costs more than a small frame."""
Accept = Callable[[PeerId, bytes], float | None]
"""Says until when a peer's sealed announcement may be kept, in unix seconds of its author's clock; None: not at all."""

COPIES = 20
"""Number of nodes that keep each entry, and of neighbours named in an answer."""
_SPLITS = 5
_ANSWER_LIMIT_S = 3.0
_MAX_LIFETIME_S = 600.0
_MAX_SUBKEY_BYTES = 80
_MAX_PEER_ID_BYTES = 64
_MAX_REFUSED = 64
"""Bad entries checked in one answer: each check costs time."""
_DICTIONARY = 0x50
"""hivemind's msgpack type number for dictionaries."""
_STORE_DELAY_S = 5.0
"""An entry may outlast its announcement by this, since storing takes time."""
_MAX_BYTES = 3_900_000
"""Entries in an answer. p2pd carries at most 4 MiB, neighbours included."""
_ENTRY_OVERHEAD_BYTES = 16
"""Additional bytes of each entry in an answer, for its expiry time and lengths."""
_SAMPLE_DECODER = msgspec.msgpack.Decoder(
    tuple[
        Annotated[dict[PeerId, tuple[bytes, float]], msgspec.Meta(max_length=WHOLE_ENTRIES)],
        Annotated[int, msgspec.Meta(ge=0, le=MAX_PEERS)],
    ]
)


def node_id_of(peer: PeerID) -> DHTID:
    """A node's place in the DHT, derived from its peer id.

    A random place, as in hivemind, would leave a dead node behind at each restart. A place of the node's own choice
    could be nearer to the key than all others.
    """
    return DHTID.generate(source=peer.to_base58())


class _Validator(RecordValidatorBase):
    def __init__(self, key: DHTID, accept: Accept) -> None:
        self._key = key.to_bytes()
        self._accept = accept
        self._room = EntryQuota(_MAX_BYTES, unix_s)

    def validate(self, record: DHTRecord) -> bool:
        if record.key != self._key or len(record.subkey) > _MAX_SUBKEY_BYTES:
            return False
        if len(record.value) > MAX_ANNOUNCEMENT_BYTES:
            return False
        try:
            peer, sealed = _FlatSerializer.loads(record.subkey), _FlatSerializer.loads(record.value)
        except (ValueError, TypeError):
            return False
        if not (isinstance(peer, str) and isinstance(sealed, bytes)):
            return False
        # Any node can store a peer's old announcement. If that lasted longer, it would hide the peer's newer ones.
        until_s = self._accept(PeerId(peer), sealed)
        if until_s is None or not record.expiration_time <= min(until_s + _STORE_DELAY_S, unix_s() + _MAX_LIFETIME_S):
            return False  # NaN too
        size = len(record.subkey) + len(record.value) + _ENTRY_OVERHEAD_BYTES
        return self._room.try_reserve(PeerId(peer), size, record.expiration_time)


class _FlatSerializer(MSGPackSerializer):
    """Reads the values in a DHT: plain ones, and dictionaries of them.

    hivemind's own reader also takes nested tuples. Two hundred of them, in 700 bytes, would end the process.
    """

    @classmethod
    def loads(cls, buf: bytes) -> object:
        """Raises ValueError for anything else."""
        return msgpack.unpackb(buf, ext_hook=_read_dictionary, raw=False)


def _read_dictionary(code: int, data: bytes) -> DictionaryDHTValue:
    if code != _DICTIONARY:
        raise ValueError("nothing that a DHT holds")
    _, latest_s, items = msgpack.unpackb(data, raw=False)  # nested values stay undecoded
    with DictionaryDHTValue().freeze() as found:
        for subkey, value, expires_s in items:
            found.store(subkey, value, expires_s)
        found.latest_expiration_time = latest_s
        return found


@dataclass(frozen=True)
class NodeAnswer:
    """A node's answer."""

    entries: Mapping[PeerId, tuple[bytes, float]]
    """By author, a sealed announcement and when its entry expires, in unix seconds."""
    neighbours: Sequence[tuple[int, PeerId]]
    """Nodes near the key that was asked for."""
    total: int = 0
    """In an answer with some of a node's entries, the number of all."""


class KademliaNode:
    """One node. If it cannot be dialled it only asks others, because they could not ask it for records."""

    def __init__(self, protocol: "_Protocol", me: PeerID, key: DHTID, *, stores_entries: bool) -> None:
        self._protocol = protocol
        self._key = key
        self.me = PeerId(me.to_base58())
        self.key = int(key)
        """The run's key, near which its entries lie."""
        self.node = int(protocol.node_id)
        self.stores_entries = stores_entries

    @classmethod
    async def start(cls, p2p: Daemon, run_id: str, accept: Accept, *, is_dialable: bool) -> "KademliaNode":
        me = p2p.peer_id
        assert me is not None, "the daemon runs"
        p2p._client.control._pending_calls = _Calls()  # pyright: ignore
        key = DHTID.generate(source=f"tapestry/{run_id}")
        protocol = await _Protocol.create(
            p2p,
            node_id_of(me),
            bucket_size=COPIES,
            depth_modulo=_SPLITS,
            num_replicas=COPIES,
            wait_timeout=_ANSWER_LIMIT_S,
            client_mode=not is_dialable,
            record_validator=_Validator(key, accept),
        )
        assert isinstance(protocol, _Protocol)
        protocol.beside_key = DHTID(key ^ 1)
        protocol.storage = protocol.cache = _Entries()  # hivemind prefers its cache, where strangers may write an entry
        return cls(protocol, me, key, stores_entries=is_dialable)

    @property
    def near(self) -> Sequence[tuple[int, PeerId]]:
        """The nodes nearest to the key that this node knows, without itself."""
        return _genuine_nodes(self._protocol.routing_table.get_nearest_neighbors(self._key, COPIES))

    @property
    def kept(self) -> Mapping[PeerId, tuple[bytes, float]]:
        """The entries that this node keeps, its own included."""
        return _read_entries(self._protocol.storage.get(self._key))

    async def ping(self, peer: PeerId) -> int | None:
        """Makes two nodes know each other. Returns the other's place, or None without an answer."""
        node = await self._protocol.call_ping(libp2p_id(peer))
        return None if node is None else int(node)

    async def ask(self, peer: PeerId, *, for_nodes: bool = False) -> NodeAnswer | None:
        """A node's entries, and the nodes that it knows near the key; None without a readable answer.

        `for_nodes` asks for nodes only, with a key beside the run's that has no entries.
        """
        key = self._protocol.beside_key if for_nodes else self._key
        answer = await self._protocol.call_find(libp2p_id(peer), [key])
        if not answer:
            return None
        found, neighbours = answer[key]
        return NodeAnswer(_read_entries(found), _genuine_nodes(neighbours.items()))

    async def ask_some(self, peer: PeerId, named: Collection[PeerId]) -> NodeAnswer | None:
        """Like `ask`, for the entries that `Listing.some` chooses."""
        return await self._protocol.call_some(libp2p_id(peer), self._key, named)

    async def store(self, peer: PeerId, author: PeerId, sealed: bytes, expires_s: float) -> bool:
        """Stores an entry at a node; False if the node does not answer."""
        value = MSGPackSerializer.dumps(sealed)
        if peer != self.me:
            target = libp2p_id(peer)
            answer = await self._protocol.call_store(target, [self._key], [value], [expires_s], subkeys=[author])
            return answer is not None
        self._protocol.keep(self._key, author, value, expires_s)
        return True

    async def close(self) -> None:
        """Waits for the daemon's answer, for ever if the daemon is gone."""
        await self._protocol.shutdown()


def _genuine_nodes(nodes: Iterable[tuple[DHTID, PeerID]]) -> list[tuple[int, PeerId]]:
    """The nodes whose id follows from their peer id. Other ids are made up, to be nearer to the key."""
    return [(int(node), PeerId(peer.to_base58())) for node, peer in nodes if node == node_id_of(peer)]


def _read_entries(found: ValueWithExpiration[Any] | None) -> dict[PeerId, tuple[bytes, float]]:
    """The entries in a dictionary that has been validated."""
    if found is None or not isinstance(found.value, DictionaryDHTValue):
        return {}
    with found.value.freeze():  # else it would drop entries by the times that its sender wrote
        entries = (
            (PeerId(peer), _FlatSerializer.loads(value), expires_s) for peer, (value, expires_s) in found.value.items()
        )
        return {peer: (sealed, expires_s) for peer, sealed, expires_s in entries if isinstance(sealed, bytes)}


class _Protocol(DHTProtocol):
    serializer = _FlatSerializer
    beside_key: DHTID
    _rpc_handlers = None
    """hivemind collects them once for a class, and would take those of its own class if that came first."""

    def keep(self, key: DHTID, subkey: str, value: bytes, expires_s: float) -> None:
        """Keeps an entry, if other nodes would."""
        if self._validate_record(key.to_bytes(), self.serializer.dumps(subkey), value, expires_s):
            self.storage.store_subkey(key, subkey, value, expires_s)

    def get_stub(self, peer: PeerID) -> "_Stub":  # pyright: ignore[reportIncompatibleMethodOverride]
        return _Stub(super().get_stub(peer))

    async def rpc_find(self, request: FindRequest, context: P2PContext) -> FindResponse:
        """Raises ValueError for more than one key, because hivemind would answer a repeated key each time."""
        _check_single_key(request.keys)
        return await super().rpc_find(request, context)

    async def rpc_some(self, request: FindRequest, context: P2PContext) -> FindResponse:
        """The request's keys are the ids of named peers. Raises ValueError for too many."""
        if len(request.keys) > WHOLE_ENTRIES:
            raise ValueError(f"{len(request.keys)} peers in one question")
        assert isinstance(self.storage, _Entries)
        named = [PeerId(key.decode(errors="replace")) for key in request.keys]
        entries, total = self.storage.listing.sample(PeerId(context.remote_id.to_base58()), named, unix_s())
        # The key beside the run's has no entries, so hivemind answers with the nearest nodes alone.
        answer = await self.rpc_find(FindRequest(keys=[self.beside_key.to_bytes()], peer=request.peer), context)
        answer.results[0].value = msgspec.msgpack.encode((entries, min(total, MAX_PEERS)))
        return answer

    async def call_some(self, peer: PeerID, key: DHTID, named: Collection[PeerId]) -> NodeAnswer | None:
        """Refused entries are left out. None without a readable answer."""
        request = FindRequest(keys=[each.encode() for each in named], peer=self.node_info)
        try:
            (result,) = (await self.get_stub(peer).rpc_some(request, timeout=_ANSWER_LIMIT_S)).results
            entries, total = _SAMPLE_DECODER.decode(result.value)
            nodes = map(DHTID.from_bytes, result.nearest_node_ids)
            neighbours = _genuine_nodes(zip(nodes, map(PeerID, result.nearest_peer_ids), strict=True))
        except Exception:  # noqa: BLE001 - like `call_find`: hivemind passes on any error of daemon or stranger
            return None

        def is_good(author: PeerId, sealed: bytes, expires_s: float) -> bool:
            return self._validate_record(
                key.to_bytes(), _FlatSerializer.dumps(author), _FlatSerializer.dumps(sealed), expires_s
            )

        good = {author: entry for author, entry in entries.items() if is_good(author, *entry)}
        return NodeAnswer(good, neighbours, total)

    async def rpc_store(self, request: StoreRequest, context: P2PContext) -> StoreResponse:
        """Raises ValueError for more than one key, because a run has only one."""
        _check_single_key(request.keys)
        return await super().rpc_store(request, context)

    async def call_ping(self, peer: PeerID, validate: bool = False, strict: bool = True) -> DHTID | None:
        """The id of a node that answers, if it follows from the peer id."""
        with suppress(AssertionError):  # the id is too long
            node = await super().call_ping(peer, validate, strict)
            return node if node == node_id_of(peer) else None
        return None

    async def update_routing_table(self, node_id: DHTID | None, peer_id: PeerID, responded: bool = True) -> None:
        """Notes a node, unless its id does not follow from its peer id."""
        if node_id is None or node_id == node_id_of(peer_id):
            await super().update_routing_table(node_id, peer_id, responded)

    def _validate_dictionary(self, key_bytes: bytes, dictionary: DictionaryDHTValue) -> bool:
        """Removes refused entries and keeps the others.

        Nodes notice expired entries and revoked passports at different times, so one bad entry does not spoil an
        answer. After many bad ones the rest is refused unread.
        """
        refused = 0
        with dictionary.freeze():
            for subkey, (value, expires_s) in list(dictionary.items()):
                packed = self.serializer.dumps(subkey)
                if refused >= _MAX_REFUSED or not self._validate_record(key_bytes, packed, value, expires_s):
                    refused += 1
                    del dictionary[subkey]
        return True

    @classmethod
    def _get_handle_name(cls, namespace: str | None, method_name: str) -> str:
        """The same name as at all nodes of hivemind's DHT."""
        return DHTProtocol._get_handle_name(namespace, method_name)


def _check_single_key(keys: Sequence[bytes]) -> None:
    if len(keys) != 1:
        raise ValueError(f"{len(keys)} keys in one question")


class _Stub:
    """The calls to another node."""

    def __init__(self, stub: Any) -> None:
        self.rpc_ping = stub.rpc_ping
        self.rpc_store = stub.rpc_store
        self.rpc_find = partial(self._find, stub.rpc_find)
        self.rpc_some = partial(self._find, stub.rpc_some)

    @staticmethod
    async def _find(call: Any, request: FindRequest, timeout: float) -> FindResponse:
        """Raises ValueError for too many or too long ids, because hivemind would take minutes to read them."""
        answer = await call(request, timeout=timeout)
        for result in answer.results:
            peers = result.nearest_peer_ids
            if len(peers) > COPIES or any(len(peer) > _MAX_PEER_ID_BYTES for peer in peers):
                raise ValueError("an answer with neighbours that are none")
        return answer


class _Entries(DHTLocalStorage):
    def __init__(self) -> None:
        super().__init__()
        self.listing = Listing()

    def store_subkey(self, key: DHTID, subkey: str, value: bytes, expiration_time: float) -> bool:
        """Keeps the entry that lasts longest. hivemind would drop that entry as soon as the other one expires."""
        kept: ValueWithExpiration[Any] | None = self.get(key)  # always a dictionary: other values are refused
        held = None if kept is None else kept.value.get(subkey)
        if held is not None and held.expiration_time >= expiration_time:
            return True
        if isinstance(sealed := _FlatSerializer.loads(value), bytes):
            self.listing.put(PeerId(subkey), sealed, expiration_time)
        return super().store_subkey(key, subkey, value, expiration_time)


class _Calls(dict[object, asyncio.Future[bytes]]):
    """Calls that wait for p2pd.

    After a pause of the whole process, an answer can arrive just when its call is given up. From Python 3.12 on, that
    would end hivemind's reading for good.
    """

    def __contains__(self, call: object) -> bool:
        return super().__contains__(call) and not self[call].done()
