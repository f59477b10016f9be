"""The scene that `watch` and the dashboard draw, and its source: a swarm behind an address, or event logs on disk.

Logs are read as they grow. If one lies in a state folder with commit records, these are verified from the charter on.
All records are of one run: that of the first folder with a charter that its founders signed. A folder with invalid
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
from peers.tools.page.publishing import Folder, Mirror, Publisher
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
from swarm.observer.reporting import PeerEvents, remarker, run_seen
from swarm.storage.name_book import kept_names
from swarm.sync.client import ChainClient
from swarm.sync.folder import folder_source
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Announced, Logged, RunSeen, Seen
from swarm.telemetry.view import SILENT_AFTER_S

OWN_KEY = (
    "this is the key of a peer that takes part, which cannot answer itself: watch with a key of its own and "
    "`tapestry passport issue FILE --observer`"
)
_LOOKS = 3
"""Looks at a swarm that show its present state: the first finds the peers, the next ones their figures and records."""
LOOK_EVERY_S, _AGAIN_S = 0.5, 30.0
_RECORDS_AT_ONCE = 64
"""Of one folder, before the logs are read again."""
_MAX_LOGS = 256
_DEPTHS = ("", "*/", "*/*/", "*/*/*/")
"""Depths of the search for logs: a state folder, a folder of them, a pilot's output, and a folder of those."""


class Logs:
    """The logs at a path. Each `read` hands on the events written since the last one."""

    def __init__(self, path: Path, take: Callable[[Seen], None]) -> None:
        """Raises UsageError if the path does not exist."""
        if not path.exists():
            raise UsageError(f"{path} does not exist")
        self._path = path
        self._take = take
        self._logs: dict[Path, tuple[Tail, PeerEvents]] = {}
        self._client: ChainClient | None = None
        self._with_records: list[Path] = []
        self._bad_lines = 0
        self._remark = remarker(take, unix_s)

    async def read(self) -> bool:
        """Hands on new events. Returns whether there are more. Raises StateError if the disk refuses."""
        below = (path for depth in _DEPTHS for path in self._path.glob(f"{depth}{LOG_NAME}"))
        found = [self._path] if self._path.is_file() else sorted(below)[:_MAX_LOGS]
        for path in found:
            if path not in self._logs:
                self._logs[path] = Tail(path), PeerEvents(self._take)
                self._tell_run(path.with_name("charter.toml"))
                self._look_for_records(path.parent)
        if not found:
            self._remark("logs", f"no {LOG_NAME} lies in {self._path} yet")
        elif len(self._logs) == len(found):
            self._remark("logs", "")
        has_more = await self._read_records()
        for path, (tail, peer) in self._logs.items():
            with disk_errors(path, "read"):
                lines = tail.lines()
            for line in lines:
                try:
                    peer.see(events.decode_line(line))
                except msgspec.DecodeError:
                    self._bad_lines += 1
                    self._remark("lines", f"{self._bad_lines} lines are no events and are passed over")
            has_more |= tail.has_more
        return has_more

    def best_folder(self) -> Folder | None:
        """Of the folders with records, a keeper of names if there is one, and then the furthest."""
        ranked = [(len(kept_names(path)), len([*path.glob("records/*[0-9]")]), path) for path in self._with_records]
        return Folder(self._client.stored.run, max(ranked)[-1]) if self._client and ranked else None

    def _look_for_records(self, folder: Path) -> None:
        if not (folder / "records").is_dir():
            return
        with suppress(LineageError, UsageError):  # its logs are shown without verified records
            run = read_run(folder, None if self._client is None else self._client.stored.run.id)
            self._client = self._client or ChainClient(ObservedChain(run, self._take))
            self._with_records.append(folder)

    async def _read_records(self) -> bool:
        """Hands on new records. Returns whether there were any."""
        if (client := self._client) is None:
            return False
        before = client.end
        for folder in tuple(self._with_records):
            if fault := await client.follow(folder_source(folder, client.end.round + _RECORDS_AT_ONCE)):
                self._remark("records", f"records in {folder} do not hold: {fault}")
                self._with_records.remove(folder)
        return client.end is not before

    def _tell_run(self, path: Path) -> None:
        """Reports the run from a state folder's charter, if it can be read. The peer verified it before keeping it."""
        try:
            charter = files.read(path).charter
        except (CharterError, UsageError):
            return
        self._take(run_seen(signing.run_id(charter), charter, float(charter.run.created)))


class Scene:
    """One watched swarm. `take` receives everything that a source sees."""

    def __init__(self, wall_clock: WallClock, *, is_replay: bool = False) -> None:
        """`is_replay`: the facts come from logs. If their run is over, the time of the last line counts as now."""
        self._wall_clock = wall_clock
        self._is_replay = is_replay
        self._last_at = 0.0
        self._facts = Facts()
        self.figures: Figures | None = None
        self.changed = Signal()

    def take(self, seen: Seen) -> None:
        if isinstance(seen, Logged):
            self._last_at = max(self._last_at, seen.at)
        self._facts = apply(self._facts, seen)
        self.changed.fire()

    @property
    def view(self) -> Overview:
        now_s = self._wall_clock()
        is_over = self._is_replay and now_s - self._last_at > SILENT_AFTER_S
        return overview(self._facts, self.figures, self._last_at if is_over and self._last_at else now_s)


class Source:
    """A scene and the task that fills it. `watch` runs until it is cancelled, `look` until the scene is complete."""

    def __init__(
        self, address: str | None, log: Path | None, *, run_id: str | None, passport: Path | None, identity: Path | None
    ) -> None:
        """Raises UsageError for wrong options."""
        if (address is None) == (log is None):
            raise UsageError("give either an invite or the MULTIADDR of a peer, or --events FILE or FOLDER")
        if log is not None and (run_id, passport, identity) != (None, None, None):
            raise UsageError("--run-id, --passport and --identity are for a swarm, not for --events")
        for path in (passport, identity):
            if path is not None and not path.exists():
                raise UsageError(f"{path} does not exist")
        ways = expand_invites(() if address is None else (address,), run_id)
        self._joins = [parse_join_address(text) for text in ways.addresses]
        self._run_id = ways.run_id
        self._passport = passport
        self._identity = identity
        self._own = None if passport is None or identity is None else Identity.load(identity).peer_id
        self.scene = Scene(unix_s, is_replay=log is not None)
        self._logs = None if log is None else Logs(log, self.scene.take)
        self._remark = remarker(self.scene.take, unix_s)
        self.name = str(log) if address is None else ways.addresses[0]

    async def watch(self) -> None:
        """Fills the scene. Raises TapestryError for problems that the user must solve."""
        await first_of(self._observe(None), self._keep_figures())

    async def look(self) -> None:
        """Fills the scene with the present state. Raises like `watch`."""
        await self._observe(0)  # only finds the run, since peers would seem silent after a long wait for records
        await self._read_figures(follows=False)
        await self._observe(_LOOKS)

    async def _observe(self, looks: int | None) -> None:
        """Looks at the swarm so many times, or reads the logs to their end. With None it goes on until cancelled."""
        if self._logs is not None:
            while (has_more := await self._logs.read()) or looks is None:  # noqa: ASYNC110 - files do not signal
                await asyncio.sleep(0.0 if has_more else LOOK_EVERY_S)
            return
        self._remark("doing", f"looking for {self.name}: this takes some seconds, on a busy machine a minute")
        await observer.observe(
            self._joins, self._take, run_id=self._run_id, passport=self._passport, identity=self._identity, looks=looks
        )

    async def _keep_figures(self) -> None:
        while True:
            has_failed = await self._read_figures(follows=True)
            await asyncio.sleep(_AGAIN_S if has_failed else LOOK_EVERY_S)

    async def _read_figures(self, *, follows: bool) -> bool:
        """Gets the figures as `tapestry page` does; a failure is only a remark. False while they have no source."""
        run, folder = self.scene.view.run, self._logs and self._logs.best_folder()
        key, warn = None if self._passport else self._identity, partial(self._remark, "figures")
        if run is None or not (folder if self._logs else key or run.admission != "member"):
            return False

        def say(work: str) -> None:
            if self.scene.figures is None:
                warn(work)

        def ready(figures: Figures) -> None:
            if self.scene.figures is None or figures.round != self.scene.figures.round:  # so any trouble is over
                warn("")
            self.scene.figures = figures
            self.scene.changed.fire()

        invite = Invite(run.run_id, tuple(map(str, self._joins)))
        try:
            with cached_records(f"{run.run_id}-watch") as store:
                source = folder or Mirror(invite, store.folder, key and Identity.load(key), say)
                await Publisher(
                    source=source, place=store.folder, follows=follows, say=say, warn=warn, ready=ready
                ).run()
        except TapestryError as error:
            warn(f"the held-out loss, progress and names cannot be read: {error}")
        return True

    def _take(self, seen: Seen) -> None:
        """Hands a fact on. Adds a remark if the user should know more about it."""
        if isinstance(seen, RunSeen):
            self._remark("doing", "")
        self.scene.take(seen)
        if isinstance(seen, Announced) and seen.peer == self._own:
            self._remark("own key", OWN_KEY)
