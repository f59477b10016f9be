"""Keeps a peer connected to the swarm, by dialling the peers that it hears of and re-entering the DHT.

This depends on no single peer, not even the bootstrap node. Peers that are missing from the DHT are dialled repeatedly:
those given with `--join`, the voters, and those in the address book, which remembers other peers' addresses on disk. In
a run where only a small committee votes, the address book is the only way to reach all other dialable peers.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NoReturn

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.errors import TapestryError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from swarm.net.transport import NodeDHT, StreamLostError
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.discovery.entry import group_by_peer, select_batch, try_connect
from swarm.node.discovery.node_transport import NodeTransport
from swarm.node.engine import Engine

_CONNECT_EVERY_S = 1.0
_ENTER_EVERY_S = 5.0
_ENTRIES_PER_IDLE_PERIOD = 4
"""How often a peer re-enters the DHT within the time for which it may leave it unread."""
_REDIAL_EVERY = 15
"""The number of turns of `keep_connected` after which peers without a connection are dialled again."""
_MAX_PARALLEL_DIALS = 16
_MAX_REDIALS = 4
"""The number of missing peers that are dialled in one turn. They are drawn anew each time."""


@dataclass(kw_only=True, eq=False)
class Contacts:
    """The connections of one engine's peer, and the tasks that maintain them."""

    transport: NodeTransport
    dht: NodeDHT
    engine: Engine
    book: AddressBook
    joins: Sequence[Multiaddr]
    """The addresses that the user gave with `--join`, and those to which their servers have moved."""
    sink: events.Sink

    def set_joins(self, joins: Sequence[Multiaddr]) -> None:
        """Enter the run at these addresses from now on."""
        self.joins = joins

    async def dial(self, peer: PeerId) -> bool:
        """Dial a peer at its announced addresses, which libp2p may not know yet, and return whether it answers."""
        entry = self.engine.announced().get(peer)
        if entry is None or not entry.addresses:
            return False
        error = await self._try_connect(peer, entry.addresses)
        return error is None

    async def keep_connected(self) -> NoReturn:
        """Dial the peers that appear in the DHT, so that this peer no longer needs the bootstrap node.

        Dials are repeated, because a peer that this one fails to reach may conclude that nobody can dial it (see
        `reachability.py`).
        """
        dialled: set[tuple[PeerId, tuple[str, ...]]] = set()
        turn = 0
        while True:
            turn += 1
            entries = {peer: entry for peer, entry in self._other_entries().items() if entry.addresses}
            announced = {(peer, entry.addresses) for peer, entry in entries.items()}
            dialled &= announced  # A peer that has left is dialled again when it returns.

            new = sorted(announced - dialled)
            for start in range(0, len(new), _MAX_PARALLEL_DIALS):
                batch = new[start : start + _MAX_PARALLEL_DIALS]
                await asyncio.gather(*(self._dial_and_report(peer, addresses) for peer, addresses in batch))
                dialled.update(batch)

            if turn % _REDIAL_EVERY == 0:
                disconnected = list(entries.keys() - await self.transport.connected())
                await asyncio.gather(*map(self.dial, sample_peers(disconnected, _MAX_REDIALS, f"{turn}")))
            await self.book.save()
            await asyncio.sleep(_CONNECT_EVERY_S)

    async def keep_entered(self) -> NoReturn:
        """Re-enter the DHT through peers that are missing from it, in case it split while an entry point was down."""
        reported_records = 0
        turn = 0
        while True:
            await asyncio.sleep(max(_ENTER_EVERY_S, idle_period_s(self.engine.run_now) / _ENTRIES_PER_IDLE_PERIOD))
            # A sample of the DHT lacks most peers, so it cannot show which of the remembered ones are missing.
            remembered = {} if self.engine.is_sampled else self.book.addresses_by_peer()
            present = {self.transport.peer_id, *self.engine.announced()}
            missing = sample_peers([peer for peer in remembered if peer not in present], _MAX_REDIALS, f"{turn}")
            await asyncio.gather(
                *(try_connect(self.transport, addresses) for addresses in group_by_peer(self.joins).values()),
                *(try_connect(self.transport, remembered[peer]) for peer in missing),
            )
            await self.dht.enter([peer for peer in self._entry_points(missing) if peer not in present])

            if self.dht.records != reported_records:
                reported_records = self.dht.records
                self.sink(events.DirectoryKept(records=reported_records))
            turn += 1

    async def keep_passing_on(self) -> NoReturn:
        """Publish the announcements of the peers behind a proxy that use this one as their relay.

        They cannot reach most DHT nodes themselves.
        """
        me = self.transport.peer_id
        while True:
            await asyncio.sleep(_CONNECT_EVERY_S)
            clients = [peer for peer, entry in self._other_entries().items() if entry.is_proxied and me in entry.relays]
            await self.dht.pass_on(clients)

    async def reconnect(self, attempt: int) -> list[PeerId]:
        """Enter the DHT before this peer takes part in rounds, and return the peers that answered.

        This dials the peers given with `--join`, and a few from the address book that depend on `attempt`.
        """
        targets = {**select_batch(self.book.addresses_by_peer(), attempt), **group_by_peer(self.joins)}
        answers = await asyncio.gather(*(try_connect(self.transport, addresses) for addresses in targets.values()))
        reached = [peer for peer, has_answered in zip(targets, answers, strict=True) if has_answered]
        await self.dht.enter(reached)
        return reached

    def everybody(self) -> list[PeerId]:
        """Return all peers to which this one could send a request."""
        return sorted({*self._entry_points(()), *self.engine.announced()})

    def dialable(self) -> list[PeerId]:
        """Return the peers that can be asked to dial this one back: those given with `--join`, and dialable ones."""
        announced = [peer for peer, entry in self.engine.announced().items() if entry.dialable and entry.addresses]
        return [*map(peer_of, self.joins), *announced]

    def undialable(self) -> dict[PeerId, float]:
        """Return the peers behind NAT that should dial this one, each with the time of its latest announcement.

        If such a peer never connects, this one's port is probably closed. That does not follow for a peer behind a
        proxy, or for any peer of a large swarm, which dials only a sample. Those are therefore left out.
        """
        if self.engine.is_sampled or len(self.engine.announced()) > MAX_SAMPLE_ENTRIES:
            return {}
        entries = self._other_entries()
        return {peer: entry.at for peer, entry in entries.items() if not entry.dialable and not entry.is_proxied}

    def _other_entries(self) -> dict[PeerId, wire.Announcement]:
        return {peer: entry for peer, entry in self.engine.announced().items() if peer != self.transport.peer_id}

    def _entry_points(self, extra: Iterable[PeerId]) -> set[PeerId]:
        ctx = self.engine.ctx
        voters = () if ctx is None else ctx.voter_set.peers
        return {*map(peer_of, self.joins), *voters, *extra}

    async def _dial_and_report(self, peer: PeerId, addresses: Sequence[str]) -> None:
        error = await self._try_connect(peer, addresses)
        # Behind a proxy, failures are normal: it refuses most addresses, and a relay forwards the streams instead.
        if error is not None and not self.transport.proxy:
            self.sink(events.Note(text=f"{peer} announces addresses that do not work: {error}"))

    async def _try_connect(self, peer: PeerId, addresses: Sequence[str]) -> str | None:
        """Connect to a peer unless an address names another, and return the error message if that fails."""
        try:
            parsed = [parse_join_address(text) for text in addresses]
            if all(peer_of(address) == peer for address in parsed):
                await self.transport.connect(parsed)
        except (TapestryError, StreamLostError) as error:
            return str(error)
        return None
