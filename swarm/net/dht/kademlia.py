"""Publishes and looks up a run's announcements in a Kademlia DHT. `node.py` makes the single calls and stores entries.

An *announcement* is a peer's signed statement of its addresses and progress, and an *entry* is an announcement with its
expiry time. All entries live under one key, so the nodes nearest to that key (the *holders*) each store all of them.
hivemind's own search would find those nodes anew at every look-up, and fetch every copy. This client instead remembers
the holders (`nearest.py`), asks one of them at a time, and merges the answers into what it already knows.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import count

from swarm.clock import monotonic_s, unix_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import Entry
from swarm.net.dht.nearest import NearestNodes
from swarm.net.dht.node import COPIES, Daemon, KademliaNode, Node, NodeAnswer
from swarm.net.dht.validation import Accept
from swarm.net.tasks import spawn
from swarm.net.transport import AnnouncementSample

_LOOKUP_LIMIT_S = 5.0
_PATIENCE_S = 1.5
"""How long one node may take to answer before the next one is asked."""
_MAX_NODES_PER_LOOKUP = 3
"""The most nodes that a look-up asks, one after another, until one answers."""
_CLOSE_LIMIT_S = 0.5

_Query = Callable[[PeerId], Awaitable[NodeAnswer | None]]
"""Asks one node for all entries, for some, or only for its neighbours. It returns None if the node does not answer."""


class KademliaDHT:
    """The `swarm.net.transport.DHT` of one run on a real network."""

    def __init__(self, own_node: KademliaNode) -> None:
        self._node = own_node
        self.may_ask: Callable[[PeerId], bool] = lambda peer: True
        """Whether this machine can reach a node. Behind a proxy, queries to the others would only time out."""
        self._republished: dict[PeerId, float] = {}
        """The expiry times of the entries that `pass_on` published last."""
        self._nearest = NearestNodes[PeerId](own_node.key, COPIES, monotonic_s)
        self._entries: dict[PeerId, Entry] = {}
        """The newest known entry of each peer."""
        self._rotation = count(own_node.position)
        """Chooses the node to ask first. Each peer starts elsewhere, so simultaneous look-ups ask different nodes."""
        self._recent_totals = deque([0], maxlen=_MAX_NODES_PER_LOOKUP)
        """The DHT's size according to the last few answers. One is not enough, as a new node knows few entries."""
        self._discovery_query: _Query = own_node.ask
        """Finds other peers while none is known. It asks for all entries or for a sample, as the last look-up did."""
        self._pending_queries: set[asyncio.Task[bool]] = set()

    @classmethod
    async def create(
        cls, p2p: Daemon, run_id: str, accept: Accept, entry_points: Sequence[PeerId], *, is_dialable: bool = True
    ) -> KademliaDHT:
        """Join the run's DHT through peers that the daemon is already connected to.

        A peer that cannot be dialled reads and announces, but stores no entries, because others could not fetch them.
        """
        dht = cls(await KademliaNode.start(p2p, run_id, accept, is_dialable=is_dialable))
        await dht.enter(entry_points)
        return dht

    async def enter(self, entry_points: Sequence[PeerId]) -> None:
        """Introduce this node to the entry points that answer, and learn the nearest nodes from them."""
        known_positions = {node.position for node in self._holders()}
        entry_points = list(filter(self.may_ask, entry_points))
        positions = await asyncio.gather(*map(self._node.ping, entry_points))
        reached: list[Node] = []
        for position, peer in zip(positions, entry_points, strict=True):
            if position is not None:
                reached.append(Node(position, peer))
                self._nearest.mark_answered(position)

        with suppress(TimeoutError):
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                await self._search(reached, partial(self._node.ask, for_nodes=True), skipped=known_positions)

    @property
    def records(self) -> int:
        """The number of entries that this node stores, including its own."""
        return len(self._node.stored_entries)

    async def close(self) -> None:
        for task in self._pending_queries:
            task.cancel()
        with suppress(TimeoutError):  # The daemon is gone.
            async with asyncio.timeout(_CLOSE_LIMIT_S):
                await self._node.close()

    # --- publishing ---------------------------------------------------------------------------------------------------

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        """Store this peer's signed announcement at the holders. Raises TimeoutError if they take too long."""
        entry = Entry(sealed, expires_s=unix_s() + lifetime_s)
        async with asyncio.timeout(_LOOKUP_LIMIT_S):
            if not self._knows_others:
                await self._search(self._other_holders(), self._discovery_query)
            await self._store_at_holders(self._node.me, entry)

    async def pass_on(self, authors: Collection[PeerId]) -> None:
        """Publish the new entries that these peers have stored here, because they can reach no other node."""
        stored: Mapping[PeerId, Entry] = self._node.stored_entries if authors else {}
        entries = {peer: entry for peer, entry in stored.items() if peer in authors}
        renewed = {peer: entry for peer, entry in entries.items() if entry.expires_s != self._republished.get(peer)}
        self._republished = {peer: entry.expires_s for peer, entry in entries.items()}
        await asyncio.gather(*(self.publish(peer, entry) for peer, entry in renewed.items()))

    def store_here(self, author: PeerId, entry: Entry) -> bool:
        """Store another peer's entry at this node if it is valid and has not expired, and return whether it did."""
        return entry.expires_s > unix_s() and self._node.store_here(author, entry)

    async def publish(self, author: PeerId, entry: Entry) -> None:
        """Store another peer's entry at the holders."""
        with suppress(TimeoutError):  # The author's next entry will follow before this one expires.
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                await self._store_at_holders(author, entry)

    async def _store_at_holders(self, author: PeerId, entry: Entry) -> None:
        """Store an entry at the holders, and then at any nodes that have become holders because others were silent."""
        tried_positions: set[int] = set()
        while True:
            untried = [node for node in self._holders() if node.position not in tried_positions]
            if not untried:
                return
            await asyncio.gather(*(self._store(node, author, entry) for node in untried))
            tried_positions |= {node.position for node in untried}

    async def _store(self, node: Node, author: PeerId, entry: Entry) -> None:
        if await self._node.store(node.peer, author, entry.sealed, entry.expires_s):
            self._nearest.mark_answered(node.position)
        else:
            self._nearest.mark_silent(node.position)

    # --- looking up ---------------------------------------------------------------------------------------------------

    async def announcements(self) -> Sequence[bytes]:
        """Ask for all entries, and return all known announcements that have not expired."""
        self._discovery_query = self._node.ask
        return await self._look_up(self._node.ask)

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        """Like `announcements`, but ask only for the named peers' entries, or for a sample if none is named."""
        self._discovery_query = partial(self._node.ask_for_sample, named=())
        entries = await self._look_up(partial(self._node.ask_for_sample, named=named), named)
        return AnnouncementSample(entries, total=max(*self._recent_totals, len(entries)))

    async def look_up_for(self, asker: PeerId, named: Collection[PeerId] | None) -> NodeAnswer:
        """Return one holder's answer for a peer that cannot ask it. `named` is as in `sample`, or None for all."""
        if Node(self._node.position, self._node.me) not in self._holders():
            query = self._node.ask if named is None else partial(self._node.ask_for_sample, named=named)
            for node in self._choose_nodes():
                answer = await query(node.peer)
                if answer is not None:
                    return answer
                self._nearest.mark_silent(node.position)
        if named is None:
            return NodeAnswer(self._node.stored_entries, ())
        return self._node.sample_here(asker, named)

    async def _look_up(self, query: _Query, named: Collection[PeerId] = ()) -> Sequence[bytes]:
        """Refresh the known entries from other nodes, and return the announcements that have not expired."""
        self._merge(self._node.stored_entries)
        nodes = self._choose_nodes()
        with suppress(TimeoutError):  # The entries that are already known remain valid.
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                if self._knows_others:
                    await self._ask_in_turn(nodes, query, named)
                # A peer that knows of nobody else must not rely on one node's answer.
                if not self._knows_others:
                    await self._search(self._other_holders(), self._discovery_query)

        now_s = unix_s()
        self._entries = {peer: entry for peer, entry in self._entries.items() if entry.expires_s > now_s}
        if self._node.stores_entries and Node(self._node.position, self._node.me) not in self._holders():
            await self._copy_to_own_node()
        return tuple(entry.sealed for entry in self._entries.values())

    def _choose_nodes(self) -> list[Node]:
        """Return the few holders that the next look-up may ask. Each look-up begins with a different one."""
        holders = self._other_holders()
        first = next(self._rotation)
        node_count = min(_MAX_NODES_PER_LOOKUP, len(holders))
        return [holders[(first + offset) % len(holders)] for offset in range(node_count)]

    async def _ask_in_turn(self, nodes: Sequence[Node], query: _Query, named: Collection[PeerId]) -> None:
        """Ask the nodes one after another, until one has answered and all named peers are known."""
        for node in nodes:
            has_answered = await self._ask(node, query)
            if has_answered and all(author in self._entries for author in named):
                break

    async def _search(self, nodes: Sequence[Node], query: _Query, skipped: Set[int] = frozenset()) -> None:
        """Ask these nodes, and then the nearer ones that they name, until every holder has been asked.

        Holders whose positions are in `skipped` count as asked already.
        """
        asked_positions = set(skipped)
        while nodes:
            await asyncio.gather(*(self._ask(node, query) for node in nodes))
            asked_positions.update(node.position for node in nodes)
            nodes = [node for node in self._other_holders() if node.position not in asked_positions]

    async def _ask(self, node: Node, query: _Query) -> bool:
        """Ask one node, and return whether it answered promptly.

        A late answer is still used, because the first contact with a distant node takes a long time.
        """
        task = spawn(self._pending_queries, self._ask_and_merge(node, query))
        done, _ = await asyncio.wait([task], timeout=_PATIENCE_S)
        return bool(done) and task.result()

    async def _ask_and_merge(self, node: Node, query: _Query) -> bool:
        """Ask one node, adopt the entries and neighbours that it names, and return whether it answered."""
        answer = await query(node.peer)
        if answer is None:
            self._nearest.mark_silent(node.position)
            return False

        self._merge(answer.entries)
        if answer.total:
            self._recent_totals.append(answer.total)
        self._nearest.add(neighbour for neighbour in answer.neighbours if self.may_ask(neighbour.peer))
        self._nearest.mark_answered(node.position)
        return True

    async def _copy_to_own_node(self) -> None:
        """Store the known entries at this node, although it is not a holder.

        Nobody else stores entries at such a node, yet it may be the only one that a peer behind a proxy can ask.
        """
        stored = self._node.stored_entries
        for peer, entry in list(self._entries.items()):
            if entry.expires_s > _expiry_of(stored, peer):
                await self._node.store(self._node.me, peer, entry.sealed, entry.expires_s)

    # --- the known entries and nodes ----------------------------------------------------------------------------------

    def _merge(self, entries: Mapping[PeerId, Entry]) -> None:
        """Adopt the entries that expire later than the known ones."""
        for peer, entry in entries.items():
            if entry.expires_s > _expiry_of(self._entries, peer):
                self._entries[peer] = entry

    @property
    def _knows_others(self) -> bool:
        """Whether an unexpired entry of any other peer is known."""
        now_s = unix_s()
        return any(entry.expires_s > now_s for peer, entry in self._entries.items() if peer != self._node.me)

    def _holders(self) -> list[Node]:
        """Return the reachable nodes nearest to the key, which may include this one if it stores entries."""
        self._nearest.add(node for node in self._node.nearest_nodes if self.may_ask(node.peer))
        if self._node.stores_entries:
            self._nearest.add([Node(self._node.position, self._node.me)])
        nearest = [Node(position, peer) for position, peer in self._nearest.nodes()]
        return [node for node in nearest if node.peer == self._node.me or self.may_ask(node.peer)]

    def _other_holders(self) -> list[Node]:
        return [node for node in self._holders() if node.peer != self._node.me]


def _expiry_of(entries: Mapping[PeerId, Entry], peer: PeerId) -> float:
    """Return when a peer's entry expires, or 0 if it has none."""
    return entries[peer].expires_s if peer in entries else 0.0
