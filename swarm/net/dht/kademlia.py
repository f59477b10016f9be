"""A run's Kademlia DHT: which nodes to ask, and known entries. `node.py` stores for others.

A look-up asks the nearest known nodes one at a time, because hivemind's search fetches many copies of every entry.
Silent nodes are skipped for `_MAX_BACKOFF_S` at most: a longer backoff would keep peers apart for minutes after an outage.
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
"""A node that has been silent for so long is forgotten."""
_LOOKUP_LIMIT_S = 5.0
_PATIENCE_S = 1.5
"""How long one node may take to answer before the next one is asked."""
_ASKED_IN_TURN = 3
"""Nodes that a look-up asks in turn until one answers."""
_CLOSE_LIMIT_S = 0.5

_Question = Callable[[PeerId], Awaitable[NodeAnswer | None]]


class NearestNodes(Generic[T]):
    """At most `most` nodes that answer, each with a way to reach it, and as many silent nodes.

    Every answer names nodes near the key, so repeated look-ups need no search. Silent nodes are skipped for a short
    time, and forgotten only late: after an outage of this node's own link, all others seem silent.
    """

    def __init__(self, key: int, most: int, now_s: Callable[[], float]) -> None:
        self._key = key
        self._max_nodes = most
        self._now_s = now_s
        self._contacts: dict[int, T] = {}
        """Ways to reach the nodes, by distance, nearest first."""
        self._silences: dict[int, tuple[float, float]] = {}
        """By distance, since when a node has been silent, and until when it is skipped."""

    def add(self, nodes: Iterable[tuple[int, T]]) -> None:
        ways = self._contacts | {node ^ self._key: way for node, way in nodes}
        near = sorted(ways)
        heard = [distance for distance in near if not self._is_silent(distance)][: self._max_nodes]
        silent = [distance for distance in near if self._is_silent(distance)][: self._max_nodes]
        self._contacts = {distance: ways[distance] for distance in sorted((*heard, *silent))}
        self._silences = {
            distance: silence for distance, silence in self._silences.items() if distance in self._contacts
        }

    def mark_answered(self, node: int) -> None:
        self._silences.pop(node ^ self._key, None)

    def mark_silent(self, node: int) -> None:
        """Notes that a node did not answer."""
        distance, now_s = node ^ self._key, self._now_s()
        if distance not in self._contacts or self._is_silent(distance):
            return
        since_s, _ = self._silences.get(distance, (now_s, now_s))
        if now_s - since_s >= _FORGOTTEN_S:
            del self._contacts[distance], self._silences[distance]
        else:
            self._silences[distance] = (since_s, now_s + min(max(now_s - since_s, _MIN_BACKOFF_S), _MAX_BACKOFF_S))

    def nodes(self) -> list[tuple[int, T]]:
        """The nodes that are not skipped now, nearest first."""
        return [
            (distance ^ self._key, way) for distance, way in self._contacts.items() if not self._is_silent(distance)
        ]

    def _is_silent(self, distance: int) -> bool:
        return distance in self._silences and self._silences[distance][1] > self._now_s()


class KademliaDHT:
    """Announcements of one run.

    The nodes nearest to the run's key keep all announcements. hivemind's `DHTNode` would search for these nodes at each
    look-up, and fetch every copy. Here each look-up asks one of them, in turn, and adds new entries.
    """

    def __init__(self, keeper: KademliaNode) -> None:
        self._node = keeper
        self.may_ask: Callable[[PeerId], bool] = lambda peer: True
        """Whether this machine has a way to a node. Behind a proxy, questions to the others would only time out."""
        self._passed_on: dict[PeerId, float] = {}
        """When the entries expire that were passed on last."""
        self._nearest = NearestNodes[PeerId](keeper.key, COPIES, monotonic_s)
        self._entries: dict[PeerId, tuple[bytes, float]] = {}
        """By peer, its newest entry and when that expires."""
        self._turns = count(keeper.node)  # peers that look together ask different nodes
        self._totals = deque([0], maxlen=_ASKED_IN_TURN)
        """From the last answers: a node that has just started knows few entries."""
        self._reads: _Question = keeper.ask
        """The question of the last look."""
        self._questions: set[asyncio.Task[bool]] = set()

    @classmethod
    async def create(
        cls, p2p: Daemon, run_id: str, accept: Accept, entry_points: Sequence[PeerId], *, is_dialable: bool = True
    ) -> "KademliaDHT":
        """Joins the run's DHT through peers the daemon is already connected to.

        A peer that cannot be dialled reads and announces, but keeps no records: others could not ask for them.
        """
        dht = cls(await KademliaNode.start(p2p, run_id, accept, is_dialable=is_dialable))
        await dht.enter(entry_points)
        return dht

    async def enter(self, entry_points: Sequence[PeerId]) -> None:
        """Makes this node and the entry points know each other. Skips entry points that do not answer."""
        known = {node for node, _ in self._holders()}
        entry_points = list(filter(self.may_ask, entry_points))
        nodes = await asyncio.gather(*map(self._node.ping, entry_points))
        found = [(node, peer) for node, peer in zip(nodes, entry_points, strict=True) if node is not None]
        for node, _ in found:
            self._nearest.mark_answered(node)
        with suppress(TimeoutError):
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                await self._ask_all(found, known, partial(self._node.ask, for_nodes=True))

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        """Stores this peer's entry at the nearest nodes. Raises TimeoutError if they take too long."""
        expires_s = unix_s() + lifetime_s
        async with asyncio.timeout(_LOOKUP_LIMIT_S):
            if not self._knows_others:
                await self._ask_all(self._others(), set(), self._reads)
            await self._store_at_all(self._node.me, sealed, expires_s)

    async def pass_on(self, authors: Collection[PeerId]) -> None:
        """Stores the new entries that these peers have left at this node at the nearest nodes."""
        kept = {peer: entry for peer, entry in self._node.kept.items() if peer in authors} if authors else {}
        new = {peer: entry for peer, entry in kept.items() if entry[1] != self._passed_on.get(peer)}
        self._passed_on = {peer: expires_s for peer, (_, expires_s) in kept.items()}
        with suppress(TimeoutError):  # the next entry follows before this one expires
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                await asyncio.gather(*(self._store_at_all(peer, *entry) for peer, entry in new.items()))

    async def announcements(self) -> Sequence[bytes]:
        """All known entries that have not expired."""
        self._reads = self._node.ask
        return await self._look(self._reads)

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        """Like `announcements`, but asks only for the named peers' entries, or else for a sample."""
        self._reads = partial(self._node.ask_some, named=())
        entries = await self._look(partial(self._node.ask_some, named=named), named)
        return AnnouncementSample(entries, max(*self._totals, len(entries)))

    async def _look(self, question: _Question, named: Collection[PeerId] = ()) -> Sequence[bytes]:
        self._merge(self._node.kept)
        others = self._others()
        turn = next(self._turns)
        with suppress(TimeoutError):  # known entries stay
            async with asyncio.timeout(_LOOKUP_LIMIT_S):
                for step in range(min(_ASKED_IN_TURN, len(others)) if self._knows_others else 0):
                    has_answered = await self._ask(*others[(turn + step) % len(others)], question)
                    if has_answered and all(peer in self._entries for peer in named):
                        break
                if not self._knows_others:
                    await self._ask_all(self._others(), set(), self._reads)
        now_s = unix_s()
        self._entries = {peer: entry for peer, entry in self._entries.items() if entry[1] > now_s}
        if self._node.stores_entries and (self._node.node, self._node.me) not in self._holders():
            # Nobody stores at a node far from the key. Yet it may be the only one that a peer behind a proxy can ask.
            kept = self._node.kept
            for peer, entry in list(self._entries.items()):
                if entry[1] > kept.get(peer, (b"", 0.0))[1]:
                    await self._node.store(self._node.me, peer, *entry)
        return tuple(sealed for sealed, _ in self._entries.values())

    @property
    def records(self) -> int:
        """Number of records that this node keeps, its own included."""
        return len(self._node.kept)

    async def close(self) -> None:
        for question in self._questions:
            question.cancel()
        with suppress(TimeoutError):  # the daemon is gone
            async with asyncio.timeout(_CLOSE_LIMIT_S):
                await self._node.close()

    @property
    def _knows_others(self) -> bool:
        now_s = unix_s()
        return any(expires_s > now_s for peer, (_, expires_s) in self._entries.items() if peer != self._node.me)

    def _holders(self) -> list[tuple[int, PeerId]]:
        """The nodes nearest to the key, which may include this one if it keeps records."""
        self._nearest.add(node for node in self._node.near if self.may_ask(node[1]))
        if self._node.stores_entries:
            self._nearest.add([(self._node.node, self._node.me)])
        return [node for node in self._nearest.nodes() if node[1] == self._node.me or self.may_ask(node[1])]

    def _others(self) -> list[tuple[int, PeerId]]:
        return [holder for holder in self._holders() if holder[1] != self._node.me]

    async def _store_at_all(self, author: PeerId, sealed: bytes, expires_s: float) -> None:
        tried: set[int] = set()
        while untried := [found for found in self._holders() if found[0] not in tried]:
            await asyncio.gather(*(self._store(*holder, author, sealed, expires_s) for holder in untried))
            tried |= {node for node, _ in untried}

    async def _store(self, node: int, peer: PeerId, author: PeerId, sealed: bytes, expires_s: float) -> None:
        if await self._node.store(peer, author, sealed, expires_s):
            self._nearest.mark_answered(node)
        else:
            self._nearest.mark_silent(node)

    async def _ask_all(self, nodes: Sequence[tuple[int, PeerId]], asked: Set[int], question: _Question) -> None:
        """Asks nodes, then the nearer nodes that they name, until all are in `asked`."""
        while nodes:
            await asyncio.gather(*(self._ask(*node, question) for node in nodes))
            asked = {*asked, *(node for node, _ in nodes)}
            nodes = [holder for holder in self._others() if holder[0] not in asked]

    async def _ask(self, node: int, peer: PeerId, question: _Question) -> bool:
        """Whether a node answers soon. A later answer is used too: the first contact with a far node takes long."""
        asking = spawn(self._questions, self._question(node, peer, question))
        done, _ = await asyncio.wait([asking], timeout=_PATIENCE_S)
        return bool(done) and asking.result()

    async def _question(self, node: int, peer: PeerId, question: _Question) -> bool:
        found = await question(peer)
        if found is None:
            self._nearest.mark_silent(node)
            return False
        self._merge(found.entries)
        if found.total:
            self._totals.append(found.total)
        self._nearest.add(node for node in found.neighbours if self.may_ask(node[1]))
        self._nearest.mark_answered(node)
        return True

    def _merge(self, entries: Mapping[PeerId, tuple[bytes, float]]) -> None:
        for peer, entry in entries.items():
            if entry[1] > self._entries.get(peer, (b"", 0.0))[1]:
                self._entries[peer] = entry
