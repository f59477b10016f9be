"""Publishes and looks up a run's announcements in a Kademlia DHT. `node.py` makes the single calls and stores entries.

An announcement is a peer's signed entry with its addresses and progress. All of them live under one key, so the nodes
nearest to that key (the *holders*) each store all of them. hivemind's own search would find those nodes anew at every
look-up, and fetch every copy. This client instead remembers the nearest nodes, asks one of them at a time, and merges
the answers into what it already knows.

In this file, an integer called `node` is a position in the DHT, and `peer` is the peer id of the machine there.

A node that does not answer is skipped for at most `_MAX_BACKOFF_S`, because a longer backoff would keep peers apart for
minutes after an outage.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Generic, TypeVar

from swarm.clock import monotonic_s, unix_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.node import COPIES, Accept, Daemon, KademliaNode, NodeAnswer
from swarm.net.tasks import spawn
from swarm.net.transport import AnnouncementSample

T = TypeVar("T")

_MIN_BACKOFF_S = 10.0
_MAX_BACKOFF_S = 30.0
_FORGOTTEN_S = 600.0
"""A node that has been silent for this long is forgotten."""
_LOOKUP_LIMIT_S = 5.0
_PATIENCE_S = 1.5
"""How long one node may take to answer before the next one is asked."""
_ASKED_IN_TURN = 3
"""The most nodes that a look-up asks, one after another, until one answers."""
_CLOSE_LIMIT_S = 0.5

_Question = Callable[[PeerId], Awaitable[NodeAnswer | None]]
_Node = tuple[int, PeerId]
"""A node's position in the DHT, and its peer id."""


class NearestNodes(Generic[T]):
    """The nodes nearest to a key, with a contact of type `T` each: up to `max_nodes` live and as many silent ones.

    Every answer names nodes near the key, so repeated look-ups need no search. Silent nodes are skipped for a short
    time, but forgotten only much later, because during an outage of this node's own link all others seem silent.
    """

    def __init__(self, key: int, max_nodes: int, now_s: Callable[[], float]) -> None:
        self._key = key
        self._max_nodes = max_nodes
        self._now_s = now_s
        self._contacts: dict[int, T] = {}
        """Each node's contact by its XOR distance from the key, nearest first."""
        self._silences: dict[int, tuple[float, float]] = {}
        """By distance, since when a node has been silent, and until when it is skipped."""

    def add(self, nodes: Iterable[tuple[int, T]]) -> None:
        """Add nodes, given by position and contact, and keep only the nearest."""
        contacts = self._contacts | {node ^ self._key: contact for node, contact in nodes}
        distances = sorted(contacts)
        live = [distance for distance in distances if not self._is_silent(distance)][: self._max_nodes]
        silent = [distance for distance in distances if self._is_silent(distance)][: self._max_nodes]
        self._contacts = {distance: contacts[distance] for distance in sorted((*live, *silent))}
        self._silences = {distance: times for distance, times in self._silences.items() if distance in self._contacts}

    def mark_answered(self, node: int) -> None:
        """Note that a node has answered, which ends its backoff."""
        self._silences.pop(node ^ self._key, None)

    def mark_silent(self, node: int) -> None:
        """Note that a node did not answer. It is skipped for about as long as it has been silent."""
        distance = node ^ self._key
        now_s = self._now_s()
        if distance not in self._contacts or self._is_silent(distance):
            return

        since_s, _ = self._silences.get(distance, (now_s, now_s))
        silent_s = now_s - since_s
        if silent_s >= _FORGOTTEN_S:
            del self._contacts[distance]
            del self._silences[distance]
        else:
            backoff_s = min(max(silent_s, _MIN_BACKOFF_S), _MAX_BACKOFF_S)
            self._silences[distance] = (since_s, now_s + backoff_s)

    def nodes(self) -> list[tuple[int, T]]:
        """Return the nodes that are not being skipped, nearest first."""
        return [
            (distance ^ self._key, contact)
            for distance, contact in self._contacts.items()
            if not self._is_silent(distance)
        ]

    def _is_silent(self, distance: int) -> bool:
        if distance not in self._silences:
            return False
        _, skipped_until_s = self._silences[distance]
        return skipped_until_s > self._now_s()


class KademliaDHT:
    """The `swarm.net.transport.DHT` of one run on a real network."""

    def __init__(self, own_node: KademliaNode) -> None:
        self._node = own_node
        self.may_ask: Callable[[PeerId], bool] = lambda peer: True
        """Whether this machine can reach a node. Behind a proxy, questions to the others would only time out."""
        self._passed_on: dict[PeerId, float] = {}
        """The expiry times of the entries that `pass_on` published last."""
        self._nearest = NearestNodes[PeerId](own_node.key, COPIES, monotonic_s)
        self._entries: dict[PeerId, tuple[bytes, float]] = {}
        """Each peer's newest known announcement, and when it expires."""
        self._turns = count(own_node.node)
        """Chooses the node to ask first. Each peer starts elsewhere, so simultaneous look-ups ask different nodes."""
        self._totals = deque([0], maxlen=_ASKED_IN_TURN)
        """The DHT's size according to the last few answers. One is not enough, as a new node knows few entries."""
        self._usual_question: _Question = own_node.ask
        """The question for all entries or for a sample, whichever the last look-up used."""
        self._questions: set[asyncio.Task[bool]] = set()

    @classmethod
    async def create(
        cls, p2p: Daemon, run_id: str, accept: Accept, entry_points: Sequence[PeerId], *, is_dialable: bool = True
    ) -> "KademliaDHT":
        """Join the run's DHT through peers that the daemon is already connected to.

        A peer that cannot be dialled reads and announces, but stores no entries, because others could not fetch them.
        """
        dht = cls(await KademliaNode.start(p2p, run_id, accept, is_dialable=is_dialable))
        await dht.enter(entry_points)
        return dht

    async def enter(self, entry_points: Sequence[PeerId]) -> None:
        """Introduce this node to the entry points that answer, and learn the nearest nodes from them."""
        known = {node for node, _ in self._holders()}
        entry_points = list(filter(self.may_ask, entry_points))
        positions = await asyncio.gather(*map(self._node.ping, entry_points))
        reached = [(node, peer) for node, peer in zip(positions, entry_points, strict=True) if node is not None]
        for node, _ in reached:
            self._nearest.mark_answered(node)

        with suppress(TimeoutError):
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                await self._ask_all(reached, known, partial(self._node.ask, for_nodes=True))

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        """Store this peer's entry at the nearest nodes. Raises TimeoutError if they take too long."""
        expires_s = unix_s() + lifetime_s
        async with asyncio.timeout(_LOOKUP_LIMIT_S):
            if not self._knows_others:
                await self._ask_all(self._others(), set(), self._usual_question)
            await self._store_at_all(self._node.me, sealed, expires_s)

    async def pass_on(self, authors: Collection[PeerId]) -> None:
        """Publish the new entries that these peers have stored here, because they can reach no other node."""
        stored: Mapping[PeerId, tuple[bytes, float]] = self._node.stored_entries if authors else {}
        entries = {peer: entry for peer, entry in stored.items() if peer in authors}
        # An entry is a pair of announcement and expiry time, so a different expiry shows that it has been renewed.
        new_entries = {peer: entry for peer, entry in entries.items() if entry[1] != self._passed_on.get(peer)}
        self._passed_on = {peer: expires_s for peer, (_, expires_s) in entries.items()}
        with suppress(TimeoutError):  # The author's next entry will follow before this one expires.
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                await asyncio.gather(*(self._store_at_all(peer, *entry) for peer, entry in new_entries.items()))

    async def announcements(self) -> Sequence[bytes]:
        """Ask for all entries, and return all known announcements that have not expired."""
        self._usual_question = self._node.ask
        return await self._look_up(self._usual_question)

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        """Like `announcements`, but ask only for the named peers' entries, or for a sample if none is named."""
        self._usual_question = partial(self._node.ask_for_sample, named=())
        entries = await self._look_up(partial(self._node.ask_for_sample, named=named), named)
        return AnnouncementSample(entries, max(*self._totals, len(entries)))

    @property
    def records(self) -> int:
        """The number of entries that this node stores, including its own."""
        return len(self._node.stored_entries)

    async def close(self) -> None:
        for question in self._questions:
            question.cancel()
        with suppress(TimeoutError):  # The daemon is gone.
            async with asyncio.timeout(_CLOSE_LIMIT_S):
                await self._node.close()

    async def _look_up(self, question: _Question, named: Collection[PeerId] = ()) -> Sequence[bytes]:
        """Refresh the known entries from other nodes, and return the announcements that have not expired."""
        self._merge(self._node.stored_entries)
        others = self._others()
        turn = next(self._turns)
        with suppress(TimeoutError):  # The entries that are already known remain valid.
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                if self._knows_others:
                    await self._ask_in_turn(others, turn, question, named)
                # A peer that knows of nobody else must not rely on one node's answer.
                if not self._knows_others:
                    await self._ask_all(self._others(), set(), self._usual_question)

        now_s = unix_s()
        self._entries = {peer: entry for peer, entry in self._entries.items() if entry[1] > now_s}
        if self._node.stores_entries and (self._node.node, self._node.me) not in self._holders():
            await self._copy_to_own_node()
        return tuple(sealed for sealed, _ in self._entries.values())

    async def _ask_in_turn(
        self, nodes: Sequence[_Node], turn: int, question: _Question, named: Collection[PeerId]
    ) -> None:
        """Ask a few nodes one after another, until one has answered and all named peers are known."""
        for step in range(min(_ASKED_IN_TURN, len(nodes))):
            node, peer = nodes[(turn + step) % len(nodes)]
            has_answered = await self._ask(node, peer, question)
            if has_answered and all(author in self._entries for author in named):
                break

    async def _copy_to_own_node(self) -> None:
        """Store the known entries at this node, although it is far from the key.

        Nobody else stores entries at such a node, yet it may be the only one that a peer behind a proxy can ask.
        """
        stored = self._node.stored_entries
        for peer, (sealed, expires_s) in list(self._entries.items()):
            if expires_s > _expiry_of(stored, peer):
                await self._node.store(self._node.me, peer, sealed, expires_s)

    @property
    def _knows_others(self) -> bool:
        """Whether an unexpired entry of any other peer is known."""
        now_s = unix_s()
        return any(expires_s > now_s for peer, (_, expires_s) in self._entries.items() if peer != self._node.me)

    def _holders(self) -> list[_Node]:
        """Return the reachable nodes nearest to the key, which may include this one if it stores entries."""
        self._nearest.add((node, peer) for node, peer in self._node.nearest_nodes if self.may_ask(peer))
        if self._node.stores_entries:
            self._nearest.add([(self._node.node, self._node.me)])
        return [(node, peer) for node, peer in self._nearest.nodes() if peer == self._node.me or self.may_ask(peer)]

    def _others(self) -> list[_Node]:
        return [(node, peer) for node, peer in self._holders() if peer != self._node.me]

    async def _store_at_all(self, author: PeerId, sealed: bytes, expires_s: float) -> None:
        """Store an entry at the nearest nodes, and then at any that have moved up because others were silent."""
        tried: set[int] = set()
        while True:
            untried = [(node, peer) for node, peer in self._holders() if node not in tried]
            if not untried:
                return
            await asyncio.gather(*(self._store(node, peer, author, sealed, expires_s) for node, peer in untried))
            tried |= {node for node, _ in untried}

    async def _store(self, node: int, peer: PeerId, author: PeerId, sealed: bytes, expires_s: float) -> None:
        if await self._node.store(peer, author, sealed, expires_s):
            self._nearest.mark_answered(node)
        else:
            self._nearest.mark_silent(node)

    async def _ask_all(self, nodes: Sequence[_Node], asked: Set[int], question: _Question) -> None:
        """Ask these nodes, and then the nearer ones that they name, until every nearest node has been asked."""
        while nodes:
            await asyncio.gather(*(self._ask(node, peer, question) for node, peer in nodes))
            asked = {*asked, *(node for node, _ in nodes)}
            nodes = [(node, peer) for node, peer in self._others() if node not in asked]

    async def _ask(self, node: int, peer: PeerId, question: _Question) -> bool:
        """Ask one node, and return whether it answered promptly.

        A late answer is still used, because the first contact with a distant node takes a long time.
        """
        asking = spawn(self._questions, self._await_answer(node, peer, question))
        done, _ = await asyncio.wait([asking], timeout=_PATIENCE_S)
        return bool(done) and asking.result()

    async def _await_answer(self, node: int, peer: PeerId, question: _Question) -> bool:
        answer = await question(peer)
        if answer is None:
            self._nearest.mark_silent(node)
            return False

        self._merge(answer.entries)
        if answer.total:
            self._totals.append(answer.total)
        self._nearest.add((position, other) for position, other in answer.neighbours if self.may_ask(other))
        self._nearest.mark_answered(node)
        return True

    def _merge(self, entries: Mapping[PeerId, tuple[bytes, float]]) -> None:
        """Adopt the entries that expire later than the known ones."""
        for peer, (sealed, expires_s) in entries.items():
            if expires_s > _expiry_of(self._entries, peer):
                self._entries[peer] = (sealed, expires_s)


def _expiry_of(entries: Mapping[PeerId, tuple[bytes, float]], peer: PeerId) -> float:
    """Return when a peer's entry expires, or 0 if it has none."""
    _, expires_s = entries.get(peer, (b"", 0.0))
    return expires_s
