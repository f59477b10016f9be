"""Runs `tapestry page`: takes a run's figures from a source, and publishes the files to a folder, a server or both.

The page is a run's public website, with its progress and its peers' contributions. Its source is either a state folder
on this machine, or a `Mirror` of a run that is known only by its invite. A mirror *visits* the run: it connects only to
read commit records and peers' names, and takes no part in rounds.
"""

import asyncio
import hashlib
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from peers.running.state_folders import bootstrap_folder
from peers.running.visiting import visitor_passport
from peers.tools.lineage.history import read_run
from peers.tools.page.figures import Figures
from peers.tools.page.markup import CREDIT, CREDIT_FIGURES, FIGURES, INDEX, render_files
from peers.tools.page.page import FigureTracker, SourceStatus, refresh_interval_s
from peers.tools.page.server import Server
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.clock import monotonic_s, unix_s
from swarm.errors import NetworkError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.invite import Invite, decode, encode
from swarm.net.tasks import first_of
from swarm.node.discovery.charters import apply_documents
from swarm.node.discovery.network import Network, fresh_identity, run_as_client
from swarm.node.discovery.servers import with_servers
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, INVITE_NAME, OPENING_KEY_NAME
from swarm.observer.entrance import Entrance, NameRegistries, Visitor, enter
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.disk import disk_errors, read_file, replace_file
from swarm.storage.name_registry import load_names
from swarm.storage.store import DiskStore

_REQUEST_TIMEOUT_S = 30.0
_EXTRA_SOURCES = 2
"""The number of peers that are asked for records, besides those in the invite."""
_MAX_VISIT_S = 6 * 3600.0
"""A visit is renewed after this time, because its passport lasts only a day."""
_RETRY_S = 30.0
_MIN_DHT_INTERVAL_S = 10.0


class Mirror:
    """Copies a run's records and its peers' names into a folder, as a visitor with a throw-away key.

    Call `fetch` once, and then `follow` if the folder is to stay up to date.
    """

    def __init__(self, invite: Invite, folder: Path, member: Identity | None, report: Callable[[str], None]) -> None:
        """Prepare a mirror. In a run that admits no volunteers, `member` signs the visitor's passport."""
        self._invite = invite
        self._extended_invite = invite
        """The invite with the addresses of the run's current servers added."""
        self._store = DiskStore(folder)
        self._member = member
        self._report = report
        self._names: NameRegistries = {}
        self._documents: tuple[bytes, ...] = ()
        """The governance documents, such as amendments and bans, that were fetched last."""
        self._has_trainers = False
        self._last_round = 0
        self._next_dht_read_s = 0.0
        self._may_be_behind = False

    @property
    def status(self) -> SourceStatus:
        """What the last update has learnt besides the records."""
        return SourceStatus(
            names=[signed for registry in self._names.values() if registry for signed in registry.names],
            has_trainers=self._has_trainers,
            last_round=self._last_round,
            invite=encode(self._extended_invite),
            may_be_behind=self._may_be_behind,
        )

    async def fetch(self) -> Run:
        """Bring the folder up to date, and return the run. Raises a TapestryError that names the remedy."""
        self._report("looking for the run")
        return await self._visit(self._update)

    async def follow(self, warn: Callable[[str], None]) -> NoReturn:
        """Keep the folder up to date. An outage or a full disk gives one warning, and other errors are raised."""
        has_warned = False

        async def keep_updating(entrance: Entrance, chain: VisitorChain) -> None:
            nonlocal has_warned
            end_s = monotonic_s() + _MAX_VISIT_S
            while monotonic_s() < end_s:
                await self._update(entrance, chain)
                has_warned = False
                await asyncio.sleep(refresh_interval_s(entrance.run))

        while True:
            try:
                await self._visit(keep_updating)
            except (NetworkError, StateError) as error:
                if not has_warned:
                    warn(f"{error}; the page keeps its last figures, and tries again")
                has_warned = True
                self._has_trainers = False
                self._may_be_behind = True
                await asyncio.sleep(_RETRY_S)

    async def _visit(self, work: Callable[[Entrance, VisitorChain], Awaitable[None]]) -> Run:
        """Connect to the run under a new key, do `work`, and disconnect."""
        with fresh_identity() as key:
            visitor = Visitor(
                key, lambda run: visitor_passport(run, Identity.load(key), self._member), None, self._store
            )

            async def enter_and_work(network: Network) -> Run:
                entrance = await enter(network, self._extended_invite, visitor)
                run = entrance.run.genesis
                self._next_dht_read_s = 0.0
                await work(entrance, VisitorChain(run, entrance.caller, self._report, self._store))
                return run

            return await run_as_client(key, enter_and_work)

    async def _update(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Fetch new records, governance documents and names. Raises NetworkError if nobody answers."""
        run = entrance.run.genesis
        announcements = entrance.announcements
        if monotonic_s() >= self._next_dht_read_s:
            self._next_dht_read_s = monotonic_s() + max(_MIN_DHT_INTERVAL_S, run.charter.training.round_seconds)
            announcements.clear()
            with suppress(TimeoutError, OSError):
                await entrance.read_dht()  # fills `announcements` again
                self._has_trainers = any(entry.phase in ("training", "ready") for entry in announcements.values())
                if announcements:
                    self._extended_invite = with_servers(self._invite, announcements)

        dialable = [peer for peer, entry in announcements.items() if entry.dialable]
        # The choice of extra sources changes with each reading of the DHT.
        extra_sources = sample_peers(dialable, _EXTRA_SOURCES, f"{self._next_dht_read_s}")
        # The seeds are the peers through which this visitor entered the run.
        await entrance.follow(chain, list(dict.fromkeys([*entrance.seeds, *extra_sources])))
        if not chain.source_peers:
            raise NetworkError("no peer of the run answers")
        self._may_be_behind = bool(chain.why_rounds_may_be_missing(announcements))
        # A consortium's bootstrap node keeps no records. The page must not fall back to round 0 while all peers pause.
        self._last_round = chain.cached_round if chain.has_only_bootstrap_nodes else chain.end.round

        # Fetch the documents too, so that a ban counts before a record contains it.
        for peer in chain.source_peers.keys() & entrance.seeds:
            reply = await entrance.ask(peer, wire.GetDocuments(), wire.DocumentsAre, _REQUEST_TIMEOUT_S)
            if reply is not None and reply.documents != self._documents:
                await apply_documents(run, reply.documents, self._store)
                self._documents = reply.documents
        self._names = await entrance.names(chain, self._names)


@dataclass(frozen=True)
class FolderSource:
    """A state folder as the page's source. It need not exist yet."""

    run: Run
    path: Path

    @property
    def status(self) -> SourceStatus:
        """What the folder says besides its records."""
        invite = choose_invite(self, self.run.id, None, lambda _: None)
        # The bootstrap node of a consortium is no peer, and gets no records however far the run is.
        is_consortium = len(self.run.charter.members) > 1
        may_be_behind = is_consortium and not _has_records_or_peer(self.path)
        return SourceStatus(load_names(self.path), invite=invite, may_be_behind=may_be_behind)


@dataclass(frozen=True, kw_only=True)
class Publisher:
    """Publishes a run's page once, or again whenever it changes. `watch` and the dashboard use only its figures."""

    source: FolderSource | Mirror
    work_folder: Path
    """The page's own folder, for the sums and for a mirror's records."""
    invite: str | None = None
    """The invite to show instead of the source's own."""
    out: Path | None = None
    """The folder to write the files to, if any."""
    listening: socket.socket | None = None
    """The socket to serve the files on, if any."""
    follows: bool
    """Whether to keep the page up to date."""
    report: Callable[[str], None]
    """Receives progress messages."""
    warn: Callable[[str], None]
    on_published: Callable[[Figures], None]
    """Receives the figures of each version of the page, once that is published."""

    async def run(self) -> None:
        """Publish the page, and return unless it follows the run. Raises a TapestryError that names the remedy."""
        server = Server()
        if self.listening:
            await first_of(self._publish(server), server.serve(self.listening))
        else:
            await first_of(self._publish(server))

    async def _publish(self, server: Server) -> None:
        source = self.source
        folder = source if isinstance(source, FolderSource) else FolderSource(await source.fetch(), self.work_folder)
        # Each source has its own sums, because two sources of one run may be on different chains.
        source_id = hashlib.sha256(bytes(folder.path.resolve())).hexdigest()[:12]
        page = FigureTracker(folder.run, folder.path, self.work_folder / f"sums-{source_id}", self.invite, unix_s)

        await self._refresh(page, server)
        if not self.follows:
            return
        if isinstance(source, Mirror):
            await first_of(self._keep_refreshing(folder.run, page, server), source.follow(self.warn))
        else:
            await first_of(self._keep_refreshing(folder.run, page, server))

    async def _keep_refreshing(self, run: Run, page: FigureTracker, server: Server) -> None:
        last_error = ""
        while True:
            await asyncio.sleep(refresh_interval_s(run))
            try:
                await self._refresh(page, server)
                last_error = ""
            except StateError as error:
                if str(error) != last_error:
                    self.warn(f"{error}; the page keeps its last figures, and tries again")
                last_error = str(error)

    async def _refresh(self, page: FigureTracker, server: Server) -> None:
        figures = await page.refresh(self.source.status, self.report)
        if figures is not None:
            await asyncio.to_thread(self._deliver, figures, server)
            self.on_published(figures)

    def _deliver(self, figures: Figures, server: Server) -> None:
        if not self.listening and self.out is None:
            return
        files = render_files(figures)
        if self.listening:
            server.show(files)
        if self.out is not None:
            # The files can be replaced one by one, because none needs another of the same round.
            for name, data in files.items():
                replace_file(self.out / name, [data])


def prepare_output(out: Path) -> None:
    """Create the folder for the files. Raises UsageError if somebody else's page is in it, and StateError."""
    if out.exists() and not out.is_dir():
        raise UsageError(f"{out} is a file: give --out a folder")
    with disk_errors(out):
        out.mkdir(parents=True, exist_ok=True)
        existing = [out / name for name in (INDEX, FIGURES, CREDIT, CREDIT_FIGURES) if (out / name).exists()]
        # The figures are written first, so even a page whose writing was interrupted has them.
        is_ours = (out / FIGURES).is_file() and (out / FIGURES).read_bytes().startswith(b'{"run_id":')
    if existing and not is_ours:
        raise UsageError(f"{existing[0]} is no page of a run, and would be overwritten: give --out another folder")


def read_folder_source(path: Path) -> FolderSource:
    """Return the source for a state folder. For the folder of `tapestry found`, that is its bootstrap node's folder."""
    run = read_run(path, None)
    if _has_records_or_peer(path):
        return FolderSource(run, path)
    state = bootstrap_folder(run.charter)
    has_begun = (path / BOOTSTRAP_KEY_NAME).exists() and not (path / OPENING_KEY_NAME).exists()
    if has_begun and not state.is_dir():
        raise StateError(
            f"this run has begun, and {state} holds nothing of it: give the bootstrap node's folder, or the invite"
        )
    return FolderSource(run, state)


def _has_records_or_peer(folder: Path) -> bool:
    return (folder / "records").is_dir() or (folder / "lock").exists()


def choose_invite(
    source: FolderSource | Invite, run_id: str, option: str | None, warn: Callable[[str], None]
) -> str | None:
    """Return the invite for the page's command to join: the value of `--invite`, or else the source's own."""
    if option is not None:
        invite = decode(option)
        if invite.run_id != run_id:
            raise UsageError(
                "--invite leads to another run: give the invite that this run's `tapestry bootstrap` printed"
            )
        return encode(invite)
    if isinstance(source, Invite):
        return encode(source)

    with suppress(UsageError):  # the folder has no valid invite
        data = read_file(source.path / INVITE_NAME) or b""
        saved = decode(data.decode(errors="replace"))
        if saved.run_id == run_id:
            return encode(saved)
    warn("the page has no line to join: start `tapestry bootstrap` first, or give --invite")
    return None
