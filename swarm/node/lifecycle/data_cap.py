"""Counts a peer's traffic against `--monthly-gb`. The node writes each day's bytes to a file; the supervisor reads it.

Providers begin their months on different days, so the cap holds for any 31 days in a row.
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

_OF_NODE, _OF_HUB = "traffic.json", "traffic-hub.json"
"""The supervisor downloads from Hugging Face. Each process has its own file, so that neither needs a lock."""
_MONTH = timedelta(days=31)
_ON_THE_WIRE = 1.1
"""A provider also counts headers, acknowledgements and packets that are sent again."""
_RESTS_FROM = 0.95
"""The remainder of the cap is for leaving the run in good order."""
_SAVED_EVERY = 0.001
"""As a share of the cap. A crash forgets no more than this."""
_LOOK_EVERY_S = 0.25
_Days = dict[date, Annotated[int, msgspec.Meta(ge=0)]]


@dataclass(frozen=True)
class DataCap:
    """The cap of the peer with this state folder, for both directions together."""

    state: Path
    monthly_bytes: int

    def used_bytes(self) -> int:
        """Raises StateError if the file is damaged."""
        return sum(self._days().values())

    def rests_until(self) -> date | None:
        """The day on which the peer may go on; None if it may now. Raises as `used_bytes`."""
        used_bytes = 0
        for day, size_bytes in sorted(self._days().items(), reverse=True):
            if (used_bytes := used_bytes + size_bytes) >= _RESTS_FROM * self.monthly_bytes:
                return min(day, date.max - _MONTH) + _MONTH
        return None

    async def count(self, carried_bytes: Callable[[], int]) -> None:
        """Adds what a node carries until this is cancelled."""
        before_bytes = 0
        with self.counting(_OF_NODE) as add:
            while True:
                try:
                    await asyncio.sleep(_LOOK_EVERY_S)
                finally:
                    add(new_bytes := carried_bytes() - before_bytes)
                    before_bytes += new_bytes

    @contextmanager
    def counting(self, name: str = _OF_HUB) -> Generator[Callable[[int], None]]:
        """Gives a function that adds bytes to today's count. Without a cap it saves nothing."""
        unsaved_bytes = 0

        def add(size_bytes: int, least_bytes: float = _SAVED_EVERY * self.monthly_bytes) -> None:
            nonlocal unsaved_bytes
            if (unsaved_bytes := unsaved_bytes + size_bytes) >= least_bytes and self.monthly_bytes:
                with suppress(OSError, StateError):  # the next try has these bytes too
                    days, today = self._read(name), date.fromtimestamp(unix_s())
                    days[today] = days.get(today, 0) + round(_ON_THE_WIRE * unsaved_bytes)
                    replace_file(self.state / name, [msgspec.json.encode(days)])
                    unsaved_bytes = 0

        try:
            yield add
        finally:
            add(0, 1)

    def _days(self) -> _Days:
        return Counter(self._read(_OF_NODE)) + Counter(self._read(_OF_HUB))

    def _read(self, name: str) -> _Days:
        try:
            days = msgspec.json.decode((self.state / name).read_bytes(), type=_Days)
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.DecodeError, UnicodeError):
            raise StateError(f"cannot read {self.state / name}; delete it to count traffic from zero") from None
        return {day: size_bytes for day, size_bytes in days.items() if day > date.fromtimestamp(unix_s()) - _MONTH}
