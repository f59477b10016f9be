"""Collects what `tapestry watch` and the dashboard draw, either from a live swarm or from event logs on disk.

A `Source` passes everything that it observes to a `Scene`, from which the displays take their view. The scene also
holds the *figures* of the run's public page, such as its loss curve. A *remark* is a line of status or a warning for
the user. Each has a subject, under which a later remark replaces it and an empty text clears it.

Logs are read as they grow. If one is in a state folder with commit records, those are verified from the charter on.
All records must belong to one run, that of the first folder with a validly signed charter. A folder with invalid
records is reported, and skipped from then on.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from peers.tools.lineage.history import read_run
from peers.tools.page.figures import Figures
from peers.tools.page.publishing import FolderSource, Mirror, Publisher
from peers.tools.watch.overview import Overview, overview
from swarm import events
from swarm.charter import files, signing
from swarm.clock import WallClock, unix_s
from swarm.errors import CharterError, LineageError, TapestryError, UsageError, disk_errors
from swarm.events.tail import LOG_NAME, Tail
from swarm.identity.key import Identity
from swarm.net.addresses import parse_join_address
from swarm.net.invite import Invite, expand_invites
from swarm.net.tasks import Signal, first_of
from swarm.observer import observer
from swarm.observer.entrance import cached_records
from swarm.observer.observed_chain import ObservedChain
from swarm.observer.reporting import PeerEvents, make_remarker, run_seen
from swarm.storage.name_registry import load_names
from swarm.sync.client import ChainClient
from swarm.sync.folder import folder_source
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Announced, LoggedEvent, RunSeen, Seen
from swarm.telemetry.view import SILENT_AFTER_S

OWN_KEY_WARNING = (
    "this is the key of a peer that takes part, which cannot answer itself: watch with a key of its own and "
    "`tapestry passport issue FILE --observer`"
)
_SNAPSHOT_POLLS = 3
"""How often a swarm is polled to get its present state: once to find the peers, then for their figures and records."""
LOG_POLL_INTERVAL_S = 0.5
_RETRY_S = 30.0
_RECORDS_PER_READ = 64
"""The number of records that are read from one folder before the logs get their turn again."""
_MAX_LOGS = 256
_SEARCH_DEPTHS = ("", "*/", "*/*/", "*/*/*/")
"""Where logs are looked for: in a state folder, a folder of them, the output of `demo`, and a folder of those."""


class Logs:
    """Follows the event logs at a path, and the commit records beside them."""

    def __init__(self, path: Path, take: Callable[[Seen], None]) -> None:
        """Prepare to pass all observations to `take`. Raises UsageError if the path does not exist."""
        if not path.exists():
            raise UsageError(f"{path} does not exist")
        self._path = path
        self._take = take
        self._logs: dict[Path, tuple[Tail, PeerEvents]] = {}
        self._client: ChainClient | None = None
        self._record_folders: list[Path] = []
        self._bad_lines = 0
        self._remark = make_remarker(take, unix_s)

    async def read(self) -> bool:
        """Pass on what is new since the last call, and return whether there is more. Raises StateError."""
        self._discover_logs()
        has_more = await self._read_records()
        for path, (tail, peer_events) in self._logs.items():
            with disk_errors(path, "read"):
                lines = tail.lines()
            for line in lines:
                try:
                    peer_events.see(events.decode_line(line))
                except msgspec.DecodeError:
                    self._bad_lines += 1
                    self._remark("lines", f"{self._bad_lines} lines are no events and are passed over")
            has_more |= tail.has_more
        return has_more

    def best_folder(self) -> FolderSource | None:
        """Return the best source for the page's figures: the folder with the most names, and then the most records."""
        if self._client is None or not self._record_folders:
            return None

        def rank(folder: Path) -> tuple[int, int, Path]:
            return len(load_names(folder)), len(list(folder.glob("records/*[0-9]"))), folder

        return FolderSource(self._client.stored.run, max(self._record_folders, key=rank))

    def _discover_logs(self) -> None:
        if self._path.is_file():
            paths = [self._path]
        else:
            matches = (path for depth in _SEARCH_DEPTHS for path in self._path.glob(f"{depth}{LOG_NAME}"))
            paths = sorted(matches)[:_MAX_LOGS]

        for path in paths:
            if path not in self._logs:
                self._logs[path] = (Tail(path), PeerEvents(self._take))
                self._report_run(path.with_name("charter.toml"))
                self._add_record_folder(path.parent)
        if not paths:
            self._remark("logs", f"there is no {LOG_NAME} in {self._path} yet")
        elif len(self._logs) == len(paths):
            self._remark("logs", "")

    def _add_record_folder(self, folder: Path) -> None:
        if not (folder / "records").is_dir():
            return
        with suppress(LineageError, UsageError):  # its logs are shown without verified records
            expected_run_id = None if self._client is None else self._client.stored.run.id
            run = read_run(folder, expected_run_id)
            if self._client is None:
                self._client = ChainClient(ObservedChain(run, self._take))
            self._record_folders.append(folder)

    async def _read_records(self) -> bool:
        """Verify and pass on new records, and return whether there were any."""
        client = self._client
        if client is None:
            return False
        end_before = client.end
        for folder in tuple(self._record_folders):
            fault = await client.follow(folder_source(folder, client.end.round + _RECORDS_PER_READ))
            if fault:
                self._remark("records", f"records in {folder} are invalid: {fault}")
                self._record_folders.remove(folder)
        return client.end is not end_before

    def _report_run(self, charter_path: Path) -> None:
        """Report the run from a state folder's charter, if that is readable. The peer verified it before keeping it."""
        try:
            charter = files.read(charter_path).charter
        except (CharterError, UsageError):
            return
        self._take(run_seen(signing.run_id(charter), charter, float(charter.run.created)))


class Scene:
    """Everything that is known about one watched swarm. Displays wait for `changed`, and then read `view`."""

    def __init__(self, wall_clock: WallClock, *, is_replay: bool = False) -> None:
        """Begin an empty scene. `is_replay` says that the facts come from logs, whose run may have ended long ago."""
        self._wall_clock = wall_clock
        self._is_replay = is_replay
        self._last_event_s = 0.0
        self._facts = Facts()
        self.figures: Figures | None = None
        self.changed = Signal()

    def take(self, seen: Seen) -> None:
        """Add one observation."""
        if isinstance(seen, LoggedEvent):
            self._last_event_s = max(self._last_event_s, seen.at)
        self._facts = apply(self._facts, seen)
        self.changed.fire()

    @property
    def view(self) -> Overview:
        """The swarm as it is now."""
        now_s = self._wall_clock()
        if self._is_replay and self._last_event_s and now_s - self._last_event_s > SILENT_AFTER_S:
            # Show old logs as of their last line, or every peer would look silent.
            now_s = self._last_event_s
        return overview(self._facts, self.figures, now_s)


class Source:
    """Fills a scene from a swarm's address or from logs, either continuously (`watch`) or once (`look`)."""

    def __init__(
        self, address: str | None, log: Path | None, *, run_id: str | None, passport: Path | None, identity: Path | None
    ) -> None:
        """Check the command's options. Raises UsageError."""
        if (address is None) == (log is None):
            raise UsageError("give either an invite or the MULTIADDR of a peer, or --events FILE or FOLDER")
        if log is not None and (run_id, passport, identity) != (None, None, None):
            raise UsageError("--run-id, --passport and --identity are for a swarm, not for --events")
        for path in (passport, identity):
            if path is not None and not path.exists():
                raise UsageError(f"{path} does not exist")

        target = expand_invites(() if address is None else (address,), run_id)
        self._joins = [parse_join_address(text) for text in target.addresses]
        self._run_id = target.run_id
        self._passport = passport
        self._identity = identity
        self._own_peer = None if passport is None or identity is None else Identity.load(identity).peer_id
        self.scene = Scene(unix_s, is_replay=log is not None)
        self._logs = None if log is None else Logs(log, self.scene.take)
        self._remark = make_remarker(self.scene.take, unix_s)
        self.name = str(log) if address is None else target.addresses[0]

    async def watch(self) -> None:
        """Keep the scene up to date until cancelled. Raises TapestryError for problems that the user must solve."""
        await first_of(self._observe(None), self._follow_figures())

    async def look(self) -> None:
        """Fill the scene with the present state, and return. Raises like `watch`."""
        # Only find the run at first, since the peers would seem silent after a long wait for the records.
        await self._observe(0)
        await self._read_figures(follows=False)
        await self._observe(_SNAPSHOT_POLLS)

    async def _observe(self, polls: int | None) -> None:
        """Poll the swarm this many times, or read the logs to their end. With None, continue until cancelled."""
        if self._logs is not None:
            while True:
                has_more = await self._logs.read()
                if not has_more and polls is not None:
                    return
                await asyncio.sleep(0.0 if has_more else LOG_POLL_INTERVAL_S)

        self._remark("doing", f"looking for {self.name}: this takes some seconds, on a busy machine a minute")
        await observer.observe(
            self._joins, self._take, run_id=self._run_id, passport=self._passport, identity=self._identity, polls=polls
        )

    async def _follow_figures(self) -> None:
        while True:
            # While it follows the run, this returns only if it has failed or has no source yet.
            has_failed = await self._read_figures(follows=True)
            await asyncio.sleep(_RETRY_S if has_failed else LOG_POLL_INTERVAL_S)

    async def _read_figures(self, *, follows: bool) -> bool:
        """Get the figures as `tapestry page` does, and return whether they have a source. A failure only warns."""
        run = self.scene.view.run
        folder = None if self._logs is None else self._logs.best_folder()
        # Without a passport, `--identity` is a member's key, which can admit a visitor.
        member_key = None if self._passport else self._identity
        if run is None:
            return False
        if self._logs is not None and folder is None:
            return False
        if self._logs is None and member_key is None and run.admission == "member":
            return False

        warn = partial(self._remark, "figures")

        def report(progress: str) -> None:
            if self.scene.figures is None:
                warn(progress)

        def on_published(figures: Figures) -> None:
            if self.scene.figures is None or figures.round != self.scene.figures.round:
                warn("")  # a new round shows that any trouble is over
            self.scene.figures = figures
            self.scene.changed.fire()

        invite = Invite(run.run_id, tuple(map(str, self._joins)))
        try:
            with cached_records(f"{run.run_id}-watch") as store:
                source = folder
                if source is None:
                    member = None if member_key is None else Identity.load(member_key)
                    source = Mirror(invite, store.folder, member, report)
                publisher = Publisher(
                    source=source,
                    work_folder=store.folder,
                    follows=follows,
                    report=report,
                    warn=warn,
                    on_published=on_published,
                )
                await publisher.run()
        except TapestryError as error:
            warn(f"the held-out loss, progress and names cannot be read: {error}")
        return True

    def _take(self, seen: Seen) -> None:
        """Pass an observation of the live swarm to the scene, and update the remarks that depend on it."""
        if isinstance(seen, RunSeen):
            self._remark("doing", "")
        self.scene.take(seen)
        if isinstance(seen, Announced) and seen.peer == self._own_peer:
            self._remark("own key", OWN_KEY_WARNING)
