"""Copies a run's commit records and its peers' names into a folder, for a public page that has only the run's invite.

A mirror *visits* the run: it connects under a throw-away key only to read, and takes no part in rounds. An `Entrance`
is such a connection, and its *seeds* are the invite's nodes that answered. Further peers are found by their
*announcements* in the distributed hash table (DHT). A `VisitorChain` downloads and verifies the records.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from peers.running.invites import current_invite, invite_to_dial
from peers.running.visiting import visitor_passport
from peers.tools.page.page import SourceStatus, refresh_interval_s
from swarm.chain.restarts import next_term
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.charter.log import apply_in_order
from swarm.clock import monotonic_s, unix_s
from swarm.errors import NetworkError, StateError
from swarm.governance.awaited import NOTHING_AWAITED, find_absent_members, with_open_matters
from swarm.governance.board import Board
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import Invite, encode
from swarm.node.discovery.charters import apply_documents
from swarm.node.discovery.network import Network, fresh_identity, run_as_client
from swarm.node.discovery.servers import with_servers
from swarm.observer.entrance import Entrance, NameRegistries, Visitor, enter
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.store import DiskStore

_REQUEST_TIMEOUT_S = 30.0
_EXTRA_SOURCES = 2
"""The number of peers that are asked for records, besides those in the invite."""
_MAX_VISIT_S = 6 * 3600.0
"""A visit is renewed after this time, because its passport lasts only a day."""
_RETRY_S = 30.0
_MIN_DHT_INTERVAL_S = 10.0

_Work = Callable[[Entrance, VisitorChain], Awaitable[None]]
"""What a mirror does while it is connected."""


class Mirror:
    """Copies a run's records and its peers' names into a folder, as a visitor with a throw-away key.

    Call `fetch` once, and then `follow` if the folder is to stay up to date.
    """

    def __init__(self, invite: Invite, folder: Path, member_key: Path | None, report: Callable[[str], None]) -> None:
        """Prepare a mirror. In a run that admits no volunteers, `member_key` signs the visitor's passport."""
        self._invite = invite
        self._announcements: dict[PeerId, wire.Announcement] = {}
        """The last announcements that were found. The servers among them extend the invite."""
        self._store = DiskStore(folder)
        self._member_key = member_key
        self._member = None if member_key is None else Identity.load(member_key)
        self._report = report
        self._names: NameRegistries = {}
        self._documents: tuple[bytes, ...] = ()
        """The governance documents, such as amendments and bans, that were fetched last."""
        self._has_trainers = False
        self._awaited = NOTHING_AWAITED
        self._last_round = 0
        self._next_dht_read_s = 0.0
        self._may_be_behind = False
        self._is_failing = False
        """Whether the user has been warned of a failure, and no update has succeeded since."""

    @property
    def status(self) -> SourceStatus:
        """What the last update has learnt besides the records."""
        invite = with_servers(current_invite(self._invite, self._member_key), self._announcements)
        return SourceStatus(
            names=[signed for registry in self._names.values() if registry for signed in registry.names],
            has_trainers=self._has_trainers,
            last_round=self._last_round,
            invite=encode(invite),
            may_be_behind=self._may_be_behind,
            awaited=self._awaited,
        )

    async def fetch(self) -> Run:
        """Bring the folder up to date, and return the run. Raises a TapestryError that names the remedy."""
        self._report("looking for the run")
        return await self._visit(self._update)

    async def follow(self, warn: Callable[[str], None]) -> NoReturn:
        """Keep the folder up to date. An outage or a full disk gives one warning, and other errors are raised."""
        while True:
            try:
                await self._visit(self._keep_updating)
            except (NetworkError, StateError) as error:
                if not self._is_failing:
                    warn(f"{error}; the page keeps its last figures, and tries again")
                self._is_failing = True
                self._has_trainers = False
                self._awaited = NOTHING_AWAITED
                self._may_be_behind = True
                await asyncio.sleep(_RETRY_S)

    async def _keep_updating(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Update the folder again and again, until the visit must be renewed."""
        end_s = monotonic_s() + _MAX_VISIT_S
        while monotonic_s() < end_s:
            await self._update(entrance, chain)
            self._is_failing = False
            await asyncio.sleep(refresh_interval_s(entrance.run))

    async def _visit(self, work: _Work) -> Run:
        """Connect to the run under a new key, do `work`, and disconnect."""
        with fresh_identity() as key:
            return await run_as_client(key, partial(self._enter_and_work, key, work))

    async def _enter_and_work(self, key: Path, work: _Work, network: Network) -> Run:
        visitor = Visitor(
            key, passport=lambda run: visitor_passport(run, Identity.load(key), self._member), records=self._store
        )
        invite = with_servers(invite_to_dial(self._invite, self._member_key), self._announcements)
        entrance = await enter(network, invite, visitor)
        run = entrance.run.genesis
        self._next_dht_read_s = 0.0  # a new entrance knows no announcements yet
        await work(entrance, VisitorChain(run, entrance.caller, self._report, self._store))
        return run

    async def _update(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Fetch new records, governance documents and names. Raises NetworkError if nobody answers."""
        if monotonic_s() >= self._next_dht_read_s:
            await self._read_dht(entrance)
        await self._fetch_records(entrance, chain)
        await self._fetch_documents(entrance, chain)
        self._names = await entrance.names(chain, self._names)
        await self._find_awaited(entrance, chain)

    async def _find_awaited(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Note the members without a running peer. Only a member may also read the open proposals."""
        rules, _ = apply_in_order(chain.end.rules, self._documents)
        self._awaited = find_absent_members(rules, entrance.announcements.values(), voter_set=chain.end.voter_set)
        if self._member is None or self._member.peer_id not in rules.member_keys or len(rules.charter.members) < 2:
            return
        board = Board(lambda: (rules, next_term(entrance.run.genesis, chain.end.voter_set.term)), unix_s)
        for peer in chain.source_peers.keys() & entrance.seeds:
            await board.exchange(entrance.caller, peer)
        self._awaited = with_open_matters(self._awaited, board, chain.end.round)

    async def _read_dht(self, entrance: Entrance) -> None:
        """Replace the entrance's announcements with the current ones, and note the trainers and servers among them."""
        round_s = entrance.run.genesis.charter.training.round_seconds
        self._next_dht_read_s = monotonic_s() + max(_MIN_DHT_INTERVAL_S, round_s)
        entrance.announcements.clear()  # reading only adds, so peers that have left would stay
        with suppress(TimeoutError, OSError):
            await entrance.read_dht()
            announcements = entrance.announcements
            self._has_trainers = any(entry.phase in ("training", "ready") for entry in announcements.values())
            if announcements:
                self._announcements = dict(announcements)

    async def _fetch_records(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Bring the chain up to date from the seeds and a few other peers. Raises NetworkError if nobody answers."""
        announcements = entrance.announcements
        dialable = [peer for peer, entry in announcements.items() if entry.dialable]
        # The salt fixes the sample. With this one, the same peers are asked until the DHT is read again.
        salt = str(self._next_dht_read_s)
        extra_sources = sample_peers(dialable, _EXTRA_SOURCES, salt)
        await entrance.follow(chain, list(dict.fromkeys([*entrance.seeds, *extra_sources])))
        if not chain.source_peers:
            raise NetworkError("no peer of the run answers")

        self._may_be_behind = bool(chain.why_rounds_may_be_missing(announcements))
        # A consortium's bootstrap node keeps no records. The page must not fall back to round 0 while all peers pause.
        self._last_round = chain.cached_round if chain.has_only_bootstrap_nodes else chain.end.round

    async def _fetch_documents(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Store the seeds' governance documents, so that a ban counts before a record contains it."""
        for peer in chain.source_peers.keys() & entrance.seeds:
            reply = await entrance.ask(peer, wire.GetDocuments(), wire.DocumentsAre, _REQUEST_TIMEOUT_S)
            if reply is not None and reply.documents != self._documents:
                await apply_documents(entrance.run.genesis, [reply], self._store)
                self._documents = reply.documents
