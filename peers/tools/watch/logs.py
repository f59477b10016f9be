"""Reads event logs as they grow: one `events.jsonl`, or all logs in a folder. No network.

If a log lies in a state folder with commit records, these are verified from the charter on. All records are of one run:
that of the first folder with a charter that its founders signed. A folder with invalid ones is reported, and skipped.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import msgspec

from swarm import events
from swarm.charter import files, signing
from swarm.clock import unix_s
from swarm.errors import CharterError, LineageError, StateError, UsageError
from swarm.events.tail import LOG_NAME, Tail
from swarm.observer.reporting import PeerEvents, remarker, run_seen
from swarm.telemetry.seen import Seen

if TYPE_CHECKING:
    from swarm.sync.client import ChainClient

LOOK_EVERY_S = 0.5
_RECORDS_AT_ONCE = 64
"""Of one folder, before the logs are read again."""
_MOST_LOGS = 256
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

    async def keep_reading(self) -> NoReturn:
        """Reads until cancelled. Raises StateError if the disk refuses."""
        while True:
            has_more = await self.read()
            await asyncio.sleep(0.0 if has_more else LOOK_EVERY_S)

    async def read(self) -> bool:
        """Hands on new events. Returns whether there are more. Raises StateError if the disk refuses."""
        found = sorted(self._find())[:_MOST_LOGS]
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
            try:
                lines = tail.lines()
            except OSError as error:
                raise StateError(f"cannot read {path}: {error.strerror}") from None
            for line in lines:
                try:
                    peer.see(events.decode_line(line))
                except msgspec.DecodeError:
                    self._bad_lines += 1
                    self._remark("lines", f"{self._bad_lines} lines are no events and are passed over")
            has_more |= tail.has_more
        return has_more

    def _look_for_records(self, folder: Path) -> None:
        if not (folder / "records").is_dir():
            return
        # Verifying takes two seconds of imports.
        from peers.tools.lineage.history import read_run
        from swarm.observer.observed_chain import ObservedChain
        from swarm.sync.client import ChainClient

        with suppress(LineageError, UsageError):  # its logs are shown without verified records
            run = read_run(folder, None if self._client is None else self._client.stored.run.id)
            self._client = self._client or ChainClient(ObservedChain(run, self._take))
            self._with_records.append(folder)

    async def _read_records(self) -> bool:
        """Hands on new records. Returns whether there were any."""
        if (client := self._client) is None:
            return False
        from swarm.sync.folder import folder_source

        before = client.end
        for folder in tuple(self._with_records):
            if fault := await client.follow(folder_source(folder, client.end.round + _RECORDS_AT_ONCE)):
                self._remark("records", f"records in {folder} do not hold: {fault}")
                self._with_records.remove(folder)
        return client.end is not before

    def _find(self) -> Iterator[Path]:
        if self._path.is_file():
            yield self._path
        else:
            for depth in _DEPTHS:
                yield from self._path.glob(f"{depth}{LOG_NAME}")

    def _tell_run(self, path: Path) -> None:
        """Reports the run from a state folder's charter, if it can be read. The peer verified it before keeping it."""
        try:
            charter = files.read(path).charter
        except (CharterError, UsageError):
            return
        self._take(run_seen(signing.run_id(charter), charter, float(charter.run.created)))
