"""Counts a peer's traffic against `--monthly-gb`.

The node writes each day's bytes to a file, and the peer's supervisor process reads it. Internet providers start their
months on different days, so the cap applies to any 31 consecutive days.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path
from typing import Annotated

import msgspec

from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.storage.disk import replace_file

# The supervisor downloads from the Hugging Face Hub. It has a file of its own, so that neither process needs a lock.
_NODE_TRAFFIC_FILE = "traffic.json"
_HUB_TRAFFIC_FILE = "traffic-hub.json"
_WINDOW = timedelta(days=31)
_WIRE_OVERHEAD = 1.1
"""A provider also counts headers, acknowledgements and retransmissions."""
_PAUSE_THRESHOLD = 0.95
"""A peer pauses a little before the cap, because leaving a run cleanly also takes traffic."""
_SAVE_THRESHOLD = 0.001
"""The share of the cap after which the count is saved, and therefore the most that a crash can forget."""
_POLL_INTERVAL_S = 0.25
_BytesByDay = dict[date, Annotated[int, msgspec.Meta(ge=0)]]


@dataclass(frozen=True)
class DataCap:
    """The monthly cap on one peer's traffic, for both directions together. With other `names`, it caps other bytes."""

    state: Path
    monthly_bytes: int
    names: tuple[str, ...] = (_NODE_TRAFFIC_FILE, _HUB_TRAFFIC_FILE)
    """The files in the state folder that hold the counts."""
    overhead: float = _WIRE_OVERHEAD

    def used_bytes(self) -> int:
        """Return the traffic of the last 31 days, or raise `StateError` if a traffic file is damaged."""
        return sum(self._bytes_by_day().values())

    def resume_date(self) -> date | None:
        """Return the day on which the peer may resume, or None if it is below its cap.

        Raises:
            StateError: A traffic file is damaged.
        """
        limit_bytes = _PAUSE_THRESHOLD * self.monthly_bytes
        used_bytes = 0
        # Walk back from today. The peer may resume once the day that takes it over the limit has left the window.
        for day, day_bytes in sorted(self._bytes_by_day().items(), reverse=True):
            used_bytes += day_bytes
            if used_bytes >= limit_bytes:
                return min(day, date.max - _WINDOW) + _WINDOW  # The `min` keeps an absurd date from overflowing.
        return None

    async def count(self, carried_bytes: Callable[[], int]) -> None:
        """Add the growth of a node's traffic counter to today's total, until cancelled."""
        counted_bytes = 0
        with self.counting(_NODE_TRAFFIC_FILE) as add:
            while True:
                try:
                    await asyncio.sleep(_POLL_INTERVAL_S)
                finally:
                    # This also runs on cancellation, so that the last moments are counted too.
                    total_bytes = carried_bytes()
                    add(total_bytes - counted_bytes)
                    counted_bytes = total_bytes

    @contextmanager
    def counting(self, name: str = _HUB_TRAFFIC_FILE) -> Generator[Callable[[int], None]]:
        """Yield a function that adds bytes to today's total in the file `name`. Without a cap, nothing is saved."""
        unsaved_bytes = 0

        def save() -> None:
            nonlocal unsaved_bytes
            if not self.monthly_bytes:
                return
            with suppress(OSError, StateError):  # After a failure, the next try includes these bytes.
                days = self._read(name)
                today = date.fromtimestamp(unix_s())
                days[today] = days.get(today, 0) + round(self.overhead * unsaved_bytes)
                replace_file(self.state / name, [msgspec.json.encode(days)])
                unsaved_bytes = 0

        def add(size_bytes: int) -> None:
            nonlocal unsaved_bytes
            unsaved_bytes += size_bytes
            if unsaved_bytes >= _SAVE_THRESHOLD * self.monthly_bytes:
                save()

        try:
            yield add
        finally:
            if unsaved_bytes > 0:
                save()

    def _bytes_by_day(self) -> _BytesByDay:
        total: Counter[date] = Counter()
        for name in self.names:
            total += Counter(self._read(name))
        return total

    def _read(self, name: str) -> _BytesByDay:
        """Return the days in a traffic file that are still within the window."""
        try:
            days = msgspec.json.decode((self.state / name).read_bytes(), type=_BytesByDay)
        except FileNotFoundError:
            return {}
        except OSError, msgspec.DecodeError, UnicodeError:
            raise StateError(f"cannot read {self.state / name}; delete it to count traffic from zero") from None

        cutoff = date.fromtimestamp(unix_s()) - _WINDOW
        return {day: size_bytes for day, size_bytes in days.items() if day > cutoff}
