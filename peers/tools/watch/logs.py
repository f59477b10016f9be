"""Follows peers' event logs on disk, so that `tapestry watch` and the dashboard can show a run without any network.

Logs are read as they grow, and each line becomes an *observation* (`Seen`) for the display. A *remark* is a line of
status for the user. It has a subject, under which a later remark replaces it and an empty text clears it.

If a log is in a state folder with commit records, those are verified from the charter on. All records must belong to
one run, that of the first folder with a validly signed charter. A folder with invalid records is reported, and skipped
from then on.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from peers.tools.lineage.history import read_run
from peers.tools.page.folder_source import FolderSource
from swarm import events
from swarm.charter import files, signing
from swarm.clock import unix_s
from swarm.errors import CharterError, LineageError, UsageError, disk_errors
from swarm.events.tail import LOG_NAME, Tail
from swarm.observer.observed_chain import ObservedChain
from swarm.observer.reporting import PeerEvents, make_remarker, run_seen
from swarm.storage.name_registry import load_names
from swarm.storage.scoreboard import SCOREBOARD_NAME, read_scoreboard
from swarm.sync.client import ChainClient
from swarm.sync.folder import folder_source
from swarm.telemetry.seen import ScoreboardSeen, Seen

_RECORDS_PER_READ = 64
"""The number of records that are read from one folder before the logs get their turn again."""
_MAX_LOGS = 256
_SEARCH_DEPTHS = ("", "*/", "*/*/", "*/*/*/")
"""Where logs are looked for: in a state folder, a folder of them, the output of `demo`, and a folder of those."""


class Logs:
    """Follows the event logs at a path, and the commit records beside them."""

    def __init__(self, path: Path, on_seen: Callable[[Seen], None]) -> None:
        """Prepare to pass all observations to `on_seen`. Raises UsageError if the path does not exist."""
        if not path.exists():
            raise UsageError(f"{path} does not exist")
        self._path = path
        self._on_seen = on_seen
        self._logs: dict[Path, tuple[Tail, PeerEvents]] = {}
        self._client: ChainClient | None = None
        """Verifies the records. It is None until a folder with records and a valid charter has been found."""
        self._record_folders: list[Path] = []
        self._bad_lines = 0
        self._scoreboard_written_s = 0.0
        self._remark = make_remarker(on_seen, unix_s)

    async def read(self) -> bool:
        """Pass on what is new since the last call, and return whether there is more. Raises StateError."""
        self._discover_logs()
        has_more = await self._read_records()
        self._read_scoreboard()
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

    def _read_scoreboard(self) -> None:
        """Pass on the scoreboard that was written last, if it is new. Each peer's has the scores of all members."""
        for log in self._logs:
            folder = log.parent
            try:
                written_s = (folder / SCOREBOARD_NAME).stat().st_mtime
            except OSError:
                continue
            if written_s > self._scoreboard_written_s:
                self._scoreboard_written_s = written_s
                self._on_seen(ScoreboardSeen(at=written_s, peers=tuple(read_scoreboard(folder))))

    def _discover_logs(self) -> None:
        if self._path.is_file():
            paths = [self._path]
        else:
            matches = (path for depth in _SEARCH_DEPTHS for path in self._path.glob(f"{depth}{LOG_NAME}"))
            paths = sorted(matches)[:_MAX_LOGS]

        for path in paths:
            if path not in self._logs:
                self._logs[path] = (Tail(path), PeerEvents(self._on_seen))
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
                self._client = ChainClient(ObservedChain(run, self._on_seen))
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
        except CharterError, UsageError:
            return
        self._on_seen(run_seen(signing.run_id(charter), charter, float(charter.run.created)))
