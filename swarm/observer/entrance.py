"""Enters a run by its invite, for a program that only sends requests: it announces nothing and joins no round."""

import asyncio
import os
import tempfile
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from platformdirs.unix import Unix

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.compat.charters import min_release
from swarm.errors import StateError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.invite import Invite
from swarm.net.libp2p import LibP2PTransport
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.transport import DHT
from swarm.node.discovery.address_book import addresses_of
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.charters import apply_documents, ask_charter, ask_documents
from swarm.node.discovery.entry import dial_all, group_by_peer, try_connect, unreachable_error
from swarm.node.discovery.naming import keepers_of
from swarm.node.discovery.network import Network, request_only_transport
from swarm.node.lifecycle.state_lock import StateLock
from swarm.observer.visitor_chain import VisitorChain
from swarm.sovereignty.ledger import Ledger
from swarm.storage.memory_store import MemoryStore
from swarm.storage.name_registry import MAX_NAMES, MAX_REGISTRY_BYTES
from swarm.storage.store import DiskStore, Store

CACHE_VARIABLE = "TAPESTRY_RECORD_CACHE"
_FOLDERS = 3
ASK_LIMIT_S, _NAMES_LIMIT_S = 10.0, 30.0
F = TypeVar("F")
NameRegistries = dict[PeerId, wire.NamesAre | None]
"""The unverified names at each keeper; None if it has not answered."""


@dataclass(frozen=True)
class Visitor:
    """The papers of a visit."""

    key: Path
    passport: Callable[[Run], SignedPassport]
    """Gives the key's passport for the run under the rules in force, or raises the reason not to go on."""
    ledger: Path | None = None
    """The ledger of a key that also runs a peer: every frame under that key is on its record."""
    records: Store | None = None
    """A store of its own, so that a long visit leaves the cached records to the founder's commands."""


@dataclass(frozen=True)
class Entrance:
    """A visitor's connection to a run."""

    run: Run
    """Under the newest rules."""
    charter_bytes: bytes
    seeds: list[PeerId]
    """The invite's nodes that answered."""
    caller: Caller
    known: dict[PeerId, wire.Announcement]
    records: Store
    """For `VisitorChain`: the records that earlier visits from this machine have verified."""
    _transport: LibP2PTransport
    _dht: DHT

    async def look(self) -> None:
        """Adds the DHT's announcements to `known`."""
        found = (read_announcement(entry, self.run, unix_s()) for entry in await self._dht.announcements())
        self.known.update({entry.peer: entry for entry in found if entry is not None})

    def member(self, peer: PeerId) -> str:
        """The member that admitted a known peer; empty for another peer."""
        return passports.decode(self.known[peer].passport).payload.member if peer in self.known else ""

    async def ask(self, peer: PeerId, request: wire.Frame, expected: type[F], limit_s: float = ASK_LIMIT_S) -> F | None:
        """A peer's answer; None if it gives none of that type."""
        return await self.caller.try_ask(peer, request, expected, wire.MAX_CONTROL_BYTES, limit_s)

    async def documents_of(self, peer: PeerId) -> tuple[bytes, ...]:
        """The amendments and revocations that a peer holds, not verified yet."""
        answer = await self.ask(peer, wire.GetDocuments(), wire.DocumentsAre)
        return () if answer is None else answer.documents

    async def follow(self, chain: VisitorChain, peers: Sequence[PeerId]) -> None:
        """Brings a chain up to date from those of the peers that answer."""
        await self.dial(peers)
        await chain.look(peers)
        await chain.update()

    async def names(self, chain: VisitorChain, held: NameRegistries) -> NameRegistries:
        """Asks the keepers and the invite's nodes for names that differ from the last result, `held`."""

        async def ask(peer: PeerId) -> wire.NamesAre | None:
            request = wire.GetNames(kept.digest if (kept := held.get(peer)) else b"")
            answer = await self.caller.try_ask(peer, request, wire.NamesAre, MAX_REGISTRY_BYTES, _NAMES_LIMIT_S)
            return answer if answer and len(answer.names) <= MAX_NAMES else kept

        keepers = keepers_of(self.run, chain.decided(chain.end.round).roster if chain.end.round else None)
        await self.dial(asked := list(dict.fromkeys([*self.seeds, *keepers])))
        books = zip(asked, await asyncio.gather(*map(ask, asked)), strict=True)
        return {peer: book for peer, book in books if book or peer in keepers}

    async def dial(self, peers: Collection[PeerId]) -> None:
        """Connects to those of the peers that are known, or to their relays."""
        entries = [self.known[peer] for peer in peers if peer in self.known]
        dialled = {peer for entry in entries for peer in ([entry.peer] if entry.dialable else entry.relays)}
        ways = (addresses_of(self.known[peer]) for peer in dialled if peer in self.known)
        await asyncio.gather(*(try_connect(self._transport, addresses) for addresses in ways if addresses))


async def enter(network: Network, invite: Invite, visitor: Visitor) -> Entrance:
    """Raises NetworkError if no node answers, and CharterError if the charter is not that of the invite."""
    transport = network.transport
    addresses = [parse_join_address(text) for text in invite.addresses]
    entries = await dial_all(transport, group_by_peer(addresses))
    if not entries:
        raise unreachable_error(
            transport,
            addresses,
            f"nobody answers at {' or '.join(invite.addresses)}",
            "is the run's bootstrap node running? If it is lost, `tapestry invite` makes an invite to any other peer "
            "with an open port",
        )
    seeds = [peer_of(address) for address in entries]
    ledger = network.stack.enter_context(Ledger(visitor.ledger, unix_s))
    direct = request_only_transport(transport, ledger)
    data, charter = await ask_charter(Caller(direct), entries, invite.run_id)
    run = await apply_documents(Run(charter), await ask_documents(Caller(direct), entries), MemoryStore())
    hello = wire.Hello(run.id, passports.encode(visitor.passport(run)))
    relayed = RelayedTransport(transport, Caller(direct, hello), Identity.load(visitor.key), run.id)
    network.stack.push_async_callback(relayed.close)
    dht = await network.join_dht(lambda: run, seeds, is_dialable=False)
    known: dict[PeerId, wire.Announcement] = {}
    relayed.announced = lambda: known
    caller = Caller(request_only_transport(relayed, ledger, min_release(charter)), hello)
    records = visitor.records or network.stack.enter_context(cached_records(run.id))
    return Entrance(run, data, seeds, caller, known, records, transport, dht)


@contextmanager
def cached_records(run_id: str) -> Generator[DiskStore]:
    """A store for the records that visitors have verified, so that the next command fetches only the new ones.

    It lies in ~/.cache/tapestry/records/RUN_ID/N, which may be deleted between commands. One command at a time uses
    such a folder, and others take the next. The store is temporary if all are in use, or none can be written.
    """
    with ExitStack() as stack:
        store = None
        for number in range(_FOLDERS):
            with suppress(StateError, OSError, RuntimeError):  # the last: a user without a home folder
                place = Path(os.environ.get(CACHE_VARIABLE) or Unix("tapestry").user_cache_path / "records") / run_id
                place.mkdir(mode=0o700, parents=True, exist_ok=True)  # only members may read a closed run's records
                stack.enter_context(StateLock(place / str(number)))
                store = DiskStore(place / str(number))
                break
        yield store or DiskStore(Path(stack.enter_context(tempfile.TemporaryDirectory())))
