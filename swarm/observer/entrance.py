"""Connects a visitor to a run, given its invite.

A visitor is a command such as `tapestry export` or `tapestry run set`. It only sends requests, so it announces nothing
and joins no round. `enter` makes the connection, and the `Entrance` that it returns has the requests that all visitors
need.

Peers publish signed *announcements*, with their addresses and passports, in a distributed hash table (DHT). A visitor
finds them there, and can ask them for the *chain*, the sequence of the rounds' commit records.
"""

import asyncio
import os
import tempfile
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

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
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.transport import DHT
from swarm.node.discovery.address_book import addresses_of
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.charters import ask_charter, ask_documents
from swarm.node.discovery.entry import IF_MOVED, dial_or_fall_back, try_connect, unreachable_error
from swarm.node.discovery.naming import keepers_of
from swarm.node.discovery.network import Network, request_only_transport
from swarm.node.discovery.node_transport import NodeTransport
from swarm.node.finish_notices import Finish, FinishNotices, ask_notices
from swarm.node.lifecycle.state_lock import StateLock
from swarm.observer.visitor_chain import VisitorChain
from swarm.sovereignty.ledger import Ledger
from swarm.storage.documents import DocumentStore
from swarm.storage.name_registry import MAX_NAMES, MAX_REGISTRY_BYTES
from swarm.storage.store import DiskStore, Store
from swarm.versioning import serialization

CACHE_VARIABLE = "TAPESTRY_RECORD_CACHE"
_CACHE_FOLDERS = 3
ASK_LIMIT_S = 10.0
_NAMES_LIMIT_S = 30.0
NameRegistries = dict[PeerId, wire.NamesAre | None]
"""For each node that keeps the peers' display names, its unverified list, or None if it has not answered."""


@dataclass(frozen=True)
class Visitor:
    """The credentials and the local files of a visit."""

    key: Path
    passport: Callable[[Run], SignedPassport]
    """Returns the key's passport for the run under the rules in force, or raises the reason to end the visit."""
    ledger: Path | None = None
    """The ledger file if the key also runs a peer, since every message that is sent under that key must be in it."""
    records: Store | None = None
    """A store for the records, instead of this machine's cache, which a long visit would keep locked."""


@dataclass(frozen=True)
class Entrance:
    """A visitor's connection to a run."""

    run: Run
    """The run under its newest rules."""
    charter_bytes: bytes
    seeds: list[PeerId]
    """Those of the invite's nodes that answered, or else those of its fallback."""
    caller: Caller
    announcements: dict[PeerId, wire.Announcement]
    """The peers that `read_dht` has found."""
    records: Store
    """The store for a `VisitorChain`, with the records that earlier visits from this machine have verified."""
    _transport: NodeTransport
    _dht: DHT

    async def read_dht(self) -> None:
        """Read the DHT, and add its valid entries to `announcements`."""
        for entry in await self._dht.announcements():
            announcement = read_announcement(entry, self.run, unix_s())
            if announcement is not None:
                self.announcements[announcement.peer] = announcement

    def member_of(self, peer: PeerId) -> str:
        """Return the member that admitted a peer, or "" if the peer is not known."""
        if peer not in self.announcements:
            return ""
        return passports.decode(self.announcements[peer].passport).payload.member

    def release_of(self, peer: PeerId) -> str | None:
        """Return the release that a peer runs, or None if no direct connection to it has shown that."""
        release = self._transport.reads(peer)
        return None if release == serialization.FIRST_RELEASE else release

    async def ask[F](
        self, peer: PeerId, request: wire.Frame, expected: type[F], limit_s: float = ASK_LIMIT_S
    ) -> F | None:
        """Send a request to a peer, and return its answer, or None if it gives none of the expected type."""
        return await self.caller.try_ask(peer, request, expected, wire.MAX_CONTROL_BYTES, limit_s)

    async def documents_of(self, peers: Iterable[PeerId]) -> list[wire.DocumentsAre]:
        """Return the governance documents of each of these peers that answers. They are not verified yet."""
        answers = await asyncio.gather(*(self.ask(peer, wire.GetDocuments(), wire.DocumentsAre) for peer in peers))
        return [answer for answer in answers if answer is not None]

    async def read_documents(self, chain: VisitorChain, peers: Iterable[PeerId]) -> DocumentStore:
        """Return the log that this machine has seen and a chain proves, with the requests that these peers hold."""
        documents = DocumentStore(self.run.genesis.rules, self.records)
        documents.load_log()
        documents.follow_records(chain.record, chain.end.rules)
        documents.take_answers(await self.documents_of(peers))
        await documents.save_log()
        return documents

    async def push_documents(self, documents: DocumentStore, peers: Iterable[PeerId]) -> None:
        """Give a log and its requests to those of the peers that answer."""
        push = wire.PushDocuments(documents.held, documents.heads)
        await asyncio.gather(*(self.ask(peer, push, wire.Missing) for peer in peers if push.documents))

    async def reported_finish(self) -> Finish | None:
        """Return the run's end as its peers have stated it to the invite's servers, or None if they have not."""
        if not self.run.charter.run.final_rounds:
            return None
        notices = FinishNotices()
        notices.add(await ask_notices(self.caller, self.seeds), self.run.rules)
        return notices.finish(self.run.rules)

    async def follow(self, chain: VisitorChain, peers: Sequence[PeerId]) -> None:
        """Bring a chain up to date from those of the peers that answer."""
        await self.dial(peers)
        await chain.query_peers(peers)
        await chain.update()

    async def names(self, chain: VisitorChain, previous: NameRegistries) -> NameRegistries:
        """Fetch the peers' display names from the nodes that keep them, and from the invite's nodes.

        Args:
            previous: the last result. A node sends its list only if that has changed since.
        """

        async def fetch_registry(peer: PeerId) -> wire.NamesAre | None:
            cached = previous.get(peer)
            request = wire.GetNames(cached.digest if cached else b"")
            answer = await self.caller.try_ask(peer, request, wire.NamesAre, MAX_REGISTRY_BYTES, _NAMES_LIMIT_S)
            return answer if answer and len(answer.names) <= MAX_NAMES else cached

        last_roster = chain.decided(chain.end.round).roster if chain.end.round else None
        keepers = keepers_of(self.run, last_roster)
        peers = list(dict.fromkeys([*self.seeds, *keepers]))
        await self.dial(peers)
        registries = await asyncio.gather(*map(fetch_registry, peers))
        # A silent keeper stays in the result, so that the caller can tell that names may be missing.
        return {peer: registry for peer, registry in zip(peers, registries, strict=True) if registry or peer in keepers}

    async def dial(self, peers: Collection[PeerId]) -> None:
        """Connect to those of the peers that are known. For one that is not dialable, connect to its relays."""
        targets: set[PeerId] = set()
        for peer in peers:
            if peer in self.announcements:
                announcement = self.announcements[peer]
                targets.update([announcement.peer] if announcement.dialable else announcement.relays)
        address_lists = (addresses_of(self.announcements[peer]) for peer in targets if peer in self.announcements)
        await asyncio.gather(*(try_connect(self._transport, addresses) for addresses in address_lists if addresses))


async def enter(network: Network, invite: Invite, visitor: Visitor) -> Entrance:
    """Connect to the invite's nodes, fetch the run's rules from them, and join the DHT as a client.

    Raises:
        NetworkError: no node answers.
        CharterError: the charter is not that of the invite.
    """
    transport = network.transport
    addresses = [parse_join_address(text) for text in invite.addresses]
    reached = await dial_or_fall_back(transport, addresses, invite.fallback)
    if not reached:
        raise unreachable_error(
            transport,
            addresses,
            f"nobody answers at {' or '.join(invite.addresses)}",
            f"is the run's bootstrap node running? {IF_MOVED}. If it is lost, `tapestry invite --charter "
            "STATE/charter.toml --address MULTIADDR` makes an invite to any other peer with an open port",
        )
    seeds = [peer_of(address) for address in reached]

    # The charter and its amendments are public. They come first, because the passport depends on them.
    ledger = network.stack.enter_context(Ledger(visitor.ledger, unix_s))
    direct = request_only_transport(transport, ledger)
    charter_bytes, charter = await ask_charter(Caller(direct), reached, invite.run_id)
    founded = Run(charter)
    records = visitor.records
    if records is None:
        records = network.stack.enter_context(cached_records(founded.id))

    # The log of earlier visits comes first, so that a node which withholds a decision cannot undo it here.
    documents = DocumentStore(founded.rules, records)
    documents.load_log()
    documents.take_answers(await ask_documents(Caller(direct), reached))
    await documents.save_log()
    run = founded.under(documents.newest)
    hello = wire.Hello(run.id, passports.encode(visitor.passport(run)))

    # This transport also reaches peers behind NAT, through the relays that they announce.
    relayed = RelayedTransport(transport, Caller(direct, hello), Identity.load(visitor.key), run.id)
    network.stack.push_async_callback(relayed.close)
    dht = await network.join_dht(lambda: run, seeds, is_dialable=False)
    # The relays are looked up in this dictionary, which `read_dht` fills later.
    announcements: dict[PeerId, wire.Announcement] = {}
    relayed.announced = lambda: announcements
    caller = Caller(request_only_transport(relayed, ledger, min_release(run.charter)), hello)
    return Entrance(run, charter_bytes, seeds, caller, announcements, records, transport, dht)


@contextmanager
def cached_records(run_id: str) -> Generator[DiskStore]:
    """Yield a store for the records that visitors have verified, so that the next command fetches only new ones.

    The store is in ~/.cache/tapestry/records/RUN_ID/N, which may be deleted between commands. Each command locks one
    such folder, and a concurrent one takes the next. If all are in use or none can be written, the store is temporary.
    """
    with ExitStack() as stack:
        store = None
        for number in range(_CACHE_FOLDERS):
            with suppress(StateError, OSError, RuntimeError):  # RuntimeError: the user has no home folder
                cache = Path(os.environ.get(CACHE_VARIABLE) or Unix("tapestry").user_cache_path / "records")
                run_folder = cache / run_id
                run_folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # a closed run's records are for members only
                stack.enter_context(StateLock(run_folder / str(number)))
                store = DiskStore(run_folder / str(number))
                break
        if store is None:
            store = DiskStore(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        yield store
