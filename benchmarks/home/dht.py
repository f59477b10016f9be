"""The DHT of a simulation, with the bytes of `KademliaDHT`: a peer stores at 20 nodes, and reads from one of them."""

import asyncio
from collections.abc import Collection, Sequence

from benchmarks.home.links import DHT
from benchmarks.home.network import FRAMING_BYTES, HomeNetwork
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import WHOLE_ENTRIES
from swarm.net.transport import Some

_COPIES = 20
_ADDRESS_BYTES = 300
"""Addresses or relays in a real announcement."""
_NAME_BYTES = 62
"""A peer's id in a question, or a neighbour in an answer."""


class HomeDHT:
    """One process's use of the DHT. The first dialable machines keep the entries, so the servers are among them."""

    def __init__(self, network: HomeNetwork, peer: PeerId) -> None:
        self._network = network
        self._peer = peer
        self._view = network.dht.of(peer)

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self._network.links[self._peer].frames += 1
        await self._exchange(self._nodes(), len(sealed) + _ADDRESS_BYTES, 0)
        await self._view.announce(sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        found = self._network.dht.live()
        await self._read(0, found)
        self._network.addresses.pop(self._peer, None)
        return found

    async def some(self, named: Collection[PeerId] = ()) -> Some:
        entries, total = self._network.dht.some(self._peer, named)
        await self._read(len(named), [sealed for sealed, _ in entries.values()])
        if total > WHOLE_ENTRIES:
            self._network.addresses.setdefault(self._peer, set()).update(entries)
        else:
            self._network.addresses.pop(self._peer, None)
        return self._view.keep(entries, total)

    def _nodes(self) -> list[PeerId]:
        if not (nodes := self._network.dialable()[:_COPIES]):
            raise TimeoutError("no node of the DHT answers")
        return nodes

    async def _read(self, names: int, found: Sequence[bytes]) -> None:
        nodes = self._nodes()
        size_bytes = sum(map(len, found)) + len(found) * _ADDRESS_BYTES + len(nodes) * _NAME_BYTES
        await self._exchange([self._network.random.choice(nodes)], names * _NAME_BYTES, size_bytes)

    async def _exchange(self, nodes: Sequence[PeerId], asked_bytes: int, answer_bytes: int) -> None:
        links, now_s = self._network.links, monotonic_s()
        mine, others = links[self._peer], [links[peer] for peer in nodes if peer != self._peer]
        asked_bytes, answer_bytes = asked_bytes + FRAMING_BYTES, answer_bytes + FRAMING_BYTES
        mine.sent_bytes[DHT] += len(others) * asked_bytes
        mine.received_bytes += len(others) * answer_bytes
        ends_s = [mine.up.short(now_s, len(others) * asked_bytes), mine.down.short(now_s, len(others) * answer_bytes)]
        for node in others:
            node.sent_bytes[DHT] += answer_bytes
            node.received_bytes += asked_bytes
            ends_s += node.down.short(now_s, asked_bytes), node.up.short(now_s, answer_bytes)
        await asyncio.sleep(max(ends_s) - now_s + 2 * self._network.latency_s())
