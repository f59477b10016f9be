"""Reads event logs as they grow: one `events.jsonl`, or all logs in a folder. No network.

If a log lies in a state folder with commit records, these are verified from the charter on (`kept.py`).
"""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import msgspec

from swarm import events
from swarm.charter import files, signing
from swarm.clock import unix_s
from swarm.errors import CharterError, StateError, UsageError
from swarm.events.tail import LOG_NAME, Tail
from swarm.observer.reporting import PeerEvents, remarker, run_seen
from swarm.telemetry.seen import Seen

if TYPE_CHECKING:
    from peers.tools.watch.kept import KeptRecords

LOOK_EVERY_S = 0.5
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
        self._records: KeptRecords | None = None
        self._bad_lines = 0
        self._remark = remarker(take, unix_s)

    async def keep_reading(self) -> NoReturn:
        """Reads until cancelled. Raises StateError if the disk refuses."""
        while True:
            has_more = self.read()
            await asyncio.sleep(0.0 if has_more else LOOK_EVERY_S)

    def read(self) -> bool:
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
        has_more = False
        if self._records is not None:
            has_more = self._records.read()
            self._remark("records", self._records.fault)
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
        if self._records is None:
            from peers.tools.watch.kept import KeptRecords  # verifying takes two seconds of imports

            self._records = KeptRecords(self._take)
        self._records.add(folder)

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
