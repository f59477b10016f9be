"""Counts a peer's traffic against `--monthly-gb`. The node writes each day's bytes to a file; the supervisor reads it.

Providers begin their months on different days, so the cap holds for any 31 days in a row.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path
from typing import Annotated

import msgspec

from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.storage.disk import replace_file

_NAME = "traffic.json"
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
        saved_bytes = 0

        def save(least_bytes: float) -> None:
            nonlocal saved_bytes
            if (new_bytes := carried_bytes() - saved_bytes) >= least_bytes:
                with suppress(OSError, StateError):  # the next try has these bytes too
                    days, today = self._days(), date.fromtimestamp(unix_s())
                    days[today] = days.get(today, 0) + round(_ON_THE_WIRE * new_bytes)
                    replace_file(self.state / _NAME, [msgspec.json.encode(days)])
                    saved_bytes += new_bytes

        try:
            while True:
                await asyncio.sleep(_LOOK_EVERY_S)
                save(_SAVED_EVERY * self.monthly_bytes)
        finally:
            save(1)

    def _days(self) -> _Days:
        try:
            days = msgspec.json.decode((self.state / _NAME).read_bytes(), type=_Days)
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.DecodeError, UnicodeError):
            raise StateError(f"cannot read {self.state / _NAME}; delete it to count traffic from zero") from None
        return {day: size_bytes for day, size_bytes in days.items() if day > date.fromtimestamp(unix_s()) - _MONTH}
