"""Keeps a peer connected: dials peers that it hears of, remembers them, and enters the DHT again.

No single peer is needed for this, not even the bootstrap node. Peers missing from the DHT are dialled again and
again: those typed after --join, those that vote, and those in the address book. A committee has few voters, so
the book is the way to all other dialable peers.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, NoReturn

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.errors import TapestryError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.dht.listing import WHOLE_ENTRIES
from swarm.net.transport import StreamLostError
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.announcements import rest_s
from swarm.node.discovery.entry import by_peer, connects, in_turn
from swarm.node.engine import Engine

if TYPE_CHECKING:
    from swarm.net.dht.kademlia import KademliaDHT
    from swarm.net.libp2p import LibP2PTransport

_CONNECT_EVERY_S = 1.0
_ENTER_EVERY_S = 5.0
_ENTRIES_A_REST = 4
_REDIAL_EVERY = 15
"""Turns of `keep_connected` after which peers without a connection are dialled again."""
_DIALLED_AT_ONCE = 16
_REMEMBERED_AT_ONCE = 4
"""Missing peers from the address book that are dialled at a time, others each time."""


@dataclass(kw_only=True, eq=False)
class Contacts:
    """The connections of one engine's peer, and the tasks that maintain them."""

    transport: "LibP2PTransport"
    dht: "KademliaDHT"
    engine: Engine
    book: AddressBook
    joins: Sequence[Multiaddr]
    sink: events.Sink

    async def dial(self, peer: PeerId) -> bool:
        """Dials a peer at its announced addresses, which libp2p may not know yet. Returns whether the peer answers."""
        entry = self.engine.announced().get(peer)
        if entry is None or not entry.addresses:
            return False
        return await self._connect(peer, entry.addresses) is None

    async def keep_connected(self) -> NoReturn:
        """Dials peers that appear in the DHT, so that this peer no longer needs the bootstrap node.

        A peer that this one fails to reach may conclude that it cannot be dialled (`reachability.py`). So dials are
        repeated.
        """
        dialled: set[tuple[PeerId, tuple[str, ...]]] = set()
        for number in count(1):
            entries = {peer: entry for peer, entry in self._others().items() if entry.addresses}
            announced = {(peer, entry.addresses) for peer, entry in entries.items()}
            dialled &= announced  # a peer that has left and comes back is dialled again
            while new := sorted(announced - dialled)[:_DIALLED_AT_ONCE]:
                await asyncio.gather(*(self._dial(*each) for each in new))
                dialled.update(new)
            if number % _REDIAL_EVERY == 0:
                lost = list(entries.keys() - await self.transport.connected())
                await asyncio.gather(*map(self.dial, sample_peers(lost, _REMEMBERED_AT_ONCE, f"{number}")))
            await self.book.save()
            await asyncio.sleep(_CONNECT_EVERY_S)
        raise AssertionError("counting has no end")

    async def keep_entered(self) -> NoReturn:
        """Enters the DHT again through peers missing in it: it may have split while an entry point was dead."""
        kept = 0
        for number in count():
            await asyncio.sleep(max(_ENTER_EVERY_S, rest_s(self.engine.run_now) / _ENTRIES_A_REST))
            ways = {} if self.engine.is_sampled else self.book.ways()  # a sample lacks most peers that are there
            known = {self.transport.peer_id, *self.engine.announced()}
            met = sample_peers([peer for peer in ways if peer not in known], _REMEMBERED_AT_ONCE, f"{number}")
            await asyncio.gather(
                *(connects(self.transport, addresses) for addresses in by_peer(self.joins).values()),
                *(connects(self.transport, ways[peer]) for peer in met),
            )
            await self.dht.enter([peer for peer in self._entry_points(met) if peer not in known])
            if self.dht.records != kept:
                kept = self.dht.records
                self.sink(events.DirectoryKept(records=kept))
        raise AssertionError("counting has no end")

    async def keep_passing_on(self) -> NoReturn:
        """As a relay of peers behind a proxy, stores their entries at the DHT nodes that they cannot reach."""
        me = self.transport.peer_id
        while True:
            await asyncio.sleep(_CONNECT_EVERY_S)
            await self.dht.pass_on(
                [peer for peer, its in self._others().items() if its.is_proxied and me in its.relays]
            )

    async def enter_anew(self, attempt: int) -> list[PeerId]:
        """Enters the DHT before this peer takes part. Returns the peers that answered.

        Dials the peers typed after --join and a few from the address book, which take turns.
        """
        ways = {**in_turn(self.book.ways(), attempt), **by_peer(self.joins)}
        answers = await asyncio.gather(*(connects(self.transport, addresses) for addresses in ways.values()))
        reached = [peer for peer, has_answered in zip(ways, answers, strict=True) if has_answered]
        await self.dht.enter(reached)
        return reached

    def everybody(self) -> list[PeerId]:
        """All peers that this peer could ask something."""
        return sorted({*self._entry_points(()), *self.engine.announced()})

    def dialable(self) -> list[PeerId]:
        """Peers that may be asked to dial this one back: those typed after --join, and dialable ones."""
        announced = self.engine.announced().items()
        return [*map(peer_of, self.joins), *(peer for peer, entry in announced if entry.dialable and entry.addresses)]

    def undialable(self) -> dict[PeerId, float]:
        """The other peers behind NAT, with the time of each one's latest announcement.

        Peers behind a proxy are left out: that they never arrive says nothing about this peer's port. Neither does
        any peer of a large swarm, since it dials only a sample.
        """
        if self.engine.is_sampled or len(self.engine.announced()) > WHOLE_ENTRIES:
            return {}
        return {peer: entry.at for peer, entry in self._others().items() if not (entry.dialable or entry.is_proxied)}

    def _others(self) -> dict[PeerId, wire.Announcement]:
        return {peer: entry for peer, entry in self.engine.announced().items() if peer != self.transport.peer_id}

    def _entry_points(self, met: Iterable[PeerId]) -> set[PeerId]:
        ctx = self.engine.ctx
        voters = () if ctx is None else ctx.voter_set.peers
        return {*map(peer_of, self.joins), *voters, *met}

    async def _dial(self, peer: PeerId, addresses: Sequence[str]) -> None:
        cause = await self._connect(peer, addresses)
        if cause is not None and not self.transport.proxy:  # a proxy refuses most addresses, and a relay forwards
            self.sink(events.Note(text=f"{peer} announces addresses that do not work: {cause}"))

    async def _connect(self, peer: PeerId, addresses: Sequence[str]) -> str | None:
        """Returns the cause of a failure."""
        try:
            parsed = [parse_join_address(text) for text in addresses]
            if all(peer_of(address) == peer for address in parsed):
                await self.transport.connect(parsed)
        except (TapestryError, StreamLostError) as error:
            return str(error)
        return None
