"""Decides when a joined machine works: `tapestry pause` and `resume` leave files, `--hours` goes by local time."""

import re
from dataclasses import dataclass
from datetime import datetime, time
from pathlib import Path

from swarm.errors import UsageError

_PAUSED = "paused"
"""This file exists while a volunteer needs the machine for something else."""
_RESTS = "rests"
"""This file exists while `tapestry join` runs without a trainer. `join` writes it, `pause` reads it."""
_HOURS = re.compile(r"(\d{1,2})(?::(\d\d))?-(\d{1,2})(?::(\d\d))?")


@dataclass(frozen=True)
class Hours:
    """Local time from `begin` to `end`. The end may be on the next day."""

    begin: time
    end: time

    def allow(self, now: datetime) -> bool:
        clock = now.time()
        if self.begin < self.end:
            return self.begin <= clock < self.end
        return clock >= self.begin or clock < self.end


def parse_hours(text: str) -> Hours:
    """Reads a span such as `22-7` or `22:30-6:45`. Raises UsageError."""
    found = _HOURS.fullmatch(text.strip())
    try:
        if found is None:
            raise ValueError
        begin_hour, begin_minute, end_hour, end_minute = (int(group or 0) for group in found.groups())
        begin, end = time(begin_hour % 24, begin_minute), time(end_hour % 24, end_minute)
        if begin == end or max(begin_hour, end_hour) > 24:
            raise ValueError
    except ValueError:
        raise UsageError(f"--hours: {text!r} is no span of the day such as 22-7 or 22:30-6:45") from None
    return Hours(begin, end)


def pause(state: Path) -> None:
    """Asks the peer with this state folder to free the machine."""
    (state / _PAUSED).touch()


def resume(state: Path) -> bool:
    """Lets the peer go on. Returns whether it was paused."""
    was_paused = is_paused(state)
    (state / _PAUSED).unlink(missing_ok=True)
    return was_paused


def is_paused(state: Path) -> bool:
    return (state / _PAUSED).exists()


def rests(state: Path) -> bool:
    """Whether the peer has no trainer now."""
    return (state / _RESTS).exists()


def begin(state: Path) -> None:
    """Ends a pause when a peer starts: a volunteer who types `tapestry join` again wants the machine to work."""
    resume(state)
    say_rests(state, rests=True)


def say_rests(state: Path, *, rests: bool) -> None:
    if rests:
        (state / _RESTS).touch()
    else:
        (state / _RESTS).unlink(missing_ok=True)
