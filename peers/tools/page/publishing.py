"""Runs `tapestry page`: takes the figures from a source, and hands the files to a folder, a server or both.

The source is a state folder, or a `Mirror` of a run that is known by an invite. A mirror visits with a throw-away key,
and fetches only records and names.
"""

import asyncio
import hashlib
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from peers.running.state_folders import bootstrap_folder
from peers.running.visiting import visitor_passport
from peers.tools.lineage.history import read_run
from peers.tools.page.figures import Figures
from peers.tools.page.markup import CREDIT, CREDIT_FIGURES, FIGURES, INDEX, render_files
from peers.tools.page.page import Page, SourceStatus, refresh_interval_s
from peers.tools.page.server import Server
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.clock import monotonic_s, unix_s
from swarm.errors import NetworkError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.invite import Invite, decode, encode
from swarm.net.tasks import first_of
from swarm.node.discovery.charters import governed
from swarm.node.discovery.network import Network, fresh_identity, from_outside
from swarm.node.discovery.servers import with_servers
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, INVITE_NAME, OPENING_KEY_NAME
from swarm.observer.entrance import Books, Entrance, Visitor, enter
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.disk import disk_errors, read_file, replace_file
from swarm.storage.name_book import kept_names
from swarm.storage.store import DiskStore

_ASK_LIMIT_S = 30.0
_OTHER_DONORS = 2
_VISIT_S = 6 * 3600.0
"""A visitor's passport lasts a day."""
_AGAIN_S = 30.0
_MIN_LOOK_S = 10.0


class Mirror:
    """Call `fetch`, and then `keep` if the folder is to follow the run."""

    def __init__(self, invite: Invite, folder: Path, member: Identity | None, say: Callable[[str], None]) -> None:
        """`member` signs the visitor's passport in a members' run. `say` gets the current work."""
        self._invite = self._widened = invite
        self._store = DiskStore(folder)
        self._member = member
        self._say = say
        self._names: Books = {}
        self._documents: tuple[bytes, ...] = ()
        self._has_trainers = False
        self._last_round = 0
        self._look_at_s = 0.0
        self._may_be_behind = False

    @property
    def heard(self) -> SourceStatus:
        names = [sealed for kept in self._names.values() if kept for sealed in kept.names]
        return SourceStatus(names, self._has_trainers, self._last_round, encode(self._widened), self._may_be_behind)

    async def fetch(self) -> Run:
        """Brings the folder up to date, and returns the run. Raises a TapestryError that names the remedy."""
        self._say("looking for the run")
        return await self._visit(self._update)

    async def keep(self, warn: Callable[[str], None]) -> NoReturn:
        """Outlasts peers that go away and a full disk, and warns once each time. Raises other errors as `fetch`."""
        is_away = False

        async def stay(entrance: Entrance, chain: VisitorChain) -> None:
            nonlocal is_away
            until_s = monotonic_s() + _VISIT_S
            while monotonic_s() < until_s:
                await self._update(entrance, chain)
                is_away = False
                await asyncio.sleep(refresh_interval_s(entrance.run))

        while True:
            try:
                await self._visit(stay)
            except (NetworkError, StateError) as error:
                if not is_away:
                    warn(f"{error}; the page keeps its last figures, and tries again")
                is_away = True
                self._has_trainers = False
                self._may_be_behind = True
                await asyncio.sleep(_AGAIN_S)

    async def _visit(self, work: Callable[[Entrance, VisitorChain], Awaitable[None]]) -> Run:
        with fresh_identity() as key:
            visitor = Visitor(
                key, lambda run: visitor_passport(run, Identity.load(key), self._member), None, self._store
            )

            async def inside(network: Network) -> Run:
                entrance = await enter(network, self._widened, visitor)
                run, self._look_at_s = entrance.run.genesis, 0.0
                await work(entrance, VisitorChain(run, entrance.caller, self._say, self._store))
                return run

            return await from_outside(key, inside)

    async def _update(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Raises NetworkError if nobody answers."""
        run, known = entrance.run.genesis, entrance.known
        if monotonic_s() >= self._look_at_s:
            self._look_at_s = monotonic_s() + max(_MIN_LOOK_S, run.charter.training.round_seconds)
            known.clear()
            with suppress(TimeoutError, OSError):
                await entrance.look()
                self._has_trainers = any(entry.phase in ("training", "ready") for entry in known.values())
                self._widened = with_servers(self._invite, known) if known else self._widened
        others = sample_peers(
            [peer for peer, entry in known.items() if entry.dialable], _OTHER_DONORS, f"{self._look_at_s}"
        )
        await entrance.follow(chain, list(dict.fromkeys([*entrance.seeds, *others])))
        if not chain.donors:
            raise NetworkError("no peer of the run answers")
        self._may_be_behind = bool(chain.why_rounds_may_be_missing(known))
        # A consortium's bootstrap node keeps no records. The page must not fall back to round 0 while all peers rest.
        self._last_round = chain.cached_round if chain.has_only_bootstrap_nodes else chain.end.round
        for donor in chain.donors.keys() & entrance.seeds:  # a ban counts before a record has it
            held = await entrance.ask(donor, wire.GetDocuments(), wire.DocumentsAre, _ASK_LIMIT_S)
            if held is not None and held.documents != self._documents:
                await governed(run, held.documents, self._store)
                self._documents = held.documents
        self._names = await entrance.names(chain, self._names)


@dataclass(frozen=True)
class Folder:
    """A state folder as the source. It may not exist yet."""

    run: Run
    path: Path

    @property
    def heard(self) -> SourceStatus:
        invite = invite_of(self, self.run.id, None, lambda _: None)
        # The bootstrap node of a consortium is no peer, and gets no records however far the run is.
        is_consortium = len(self.run.charter.members) > 1
        may_be_behind = is_consortium and not _has_records_or_peer(self.path)
        return SourceStatus(kept_names(self.path), invite=invite, may_be_behind=may_be_behind)


@dataclass(frozen=True, kw_only=True)
class Publisher:
    """One run of the command. `watch` and the dashboard take only the figures."""

    source: Folder | Mirror
    place: Path
    """The page's own folder, for the sums and for a mirror's records."""
    invite: str | None = None
    out: Path | None = None
    listening: socket.socket | None = None
    follows: bool
    say: Callable[[str], None]
    """Gets the current work."""
    warn: Callable[[str], None]
    ready: Callable[[Figures], None]
    """Gets the figures of each page, once it is published."""

    async def run(self) -> None:
        """Ends after the first page, unless it follows the run. Raises a TapestryError that names the remedy."""
        server = Server()
        serving = [server.serve(self.listening)] if self.listening else []
        await first_of(self._publish(server), *serving)

    async def _publish(self, server: Server) -> None:
        source = self.source
        folder = source if isinstance(source, Folder) else Folder(await source.fetch(), self.place)
        # Two sources of one run may stand on different chains, and would undo each other's sums.
        kept = self.place / f"sums-{hashlib.sha256(bytes(folder.path.resolve())).hexdigest()[:12]}"
        page = Page(folder.run, folder.path, kept, self.invite, unix_s)

        def hand_on(figures: Figures) -> None:
            files = render_files(figures) if self.listening or self.out else {}
            if self.listening:
                server.show(files)
            if self.out is not None:
                for name, data in files.items():  # no file needs another of the same round
                    replace_file(self.out / name, [data])

        async def refresh() -> None:
            figures = await page.refresh(source.heard, self.say)
            if figures is not None:
                await asyncio.to_thread(hand_on, figures)
                self.ready(figures)

        async def keep_refreshing() -> None:
            trouble = ""
            while True:
                await asyncio.sleep(refresh_interval_s(folder.run))
                try:
                    await refresh()
                    trouble = ""
                except StateError as error:
                    if str(error) != trouble:
                        self.warn(f"{error}; the page keeps its last figures, and tries again")
                    trouble = str(error)

        await refresh()
        if self.follows:
            works: list[Coroutine[None, None, None]] = [source.keep(self.warn)] if isinstance(source, Mirror) else []
            await first_of(keep_refreshing(), *works)


def prepare_output(out: Path) -> None:
    """Makes the folder for the files. Raises UsageError if it has somebody else's page, and StateError."""
    if out.exists() and not out.is_dir():
        raise UsageError(f"{out} is a file: give --out a folder")
    with disk_errors(out):
        out.mkdir(parents=True, exist_ok=True)
        there = [out / name for name in (INDEX, FIGURES, CREDIT, CREDIT_FIGURES) if (out / name).exists()]
        # The figures are written first, so even a page that was cut short has them.
        is_ours = (out / FIGURES).is_file() and (out / FIGURES).read_bytes().startswith(b'{"run_id":')
    if there and not is_ours:
        raise UsageError(f"{there[0]} is no page of a run, and would be overwritten: give --out another folder")


def folder_of(path: Path) -> Folder:
    """A state folder; for the folder of a charter, that of its bootstrap node."""
    run = read_run(path, None)
    if _has_records_or_peer(path):
        return Folder(run, path)
    state = bootstrap_folder(run.charter)
    if not state.is_dir() and (path / BOOTSTRAP_KEY_NAME).exists() and not (path / OPENING_KEY_NAME).exists():
        raise StateError(
            f"this run has begun, and {state} holds nothing of it: give the bootstrap node's folder, or the invite"
        )
    return Folder(run, state)


def _has_records_or_peer(folder: Path) -> bool:
    return (folder / "records").is_dir() or (folder / "lock").exists()


def invite_of(source: Folder | Invite, run_id: str, typed: str | None, warn: Callable[[str], None]) -> str | None:
    """The invite for the line to join."""
    if typed is not None:
        if (given := decode(typed)).run_id != run_id:
            raise UsageError(
                "--invite leads to another run: give the word that this run's `tapestry bootstrap` printed"
            )
        return encode(given)
    if isinstance(source, Invite):
        return encode(source)
    with suppress(UsageError):
        kept = decode((read_file(source.path / INVITE_NAME) or b"").decode(errors="replace"))
        if kept.run_id == run_id:
            return encode(kept)
    warn("the page has no line to join: start `tapestry bootstrap` first, or give --invite")
    return None
