"""When a peer rests: outside its `--hours`, or after `tapestry pause`, which leaves a file in its state folder."""

import re
import unicodedata
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, time
from pathlib import Path

import msgspec

from swarm.errors import StateError, UsageError
from swarm.storage.disk import replace_file
from swarm.text.escaping import shell_word

_TIME = r"(\d{1,2})(?:[:.h]?(\d\d))?\s*(?:([ap])\.?m\.?|h)?"
_SPAN = re.compile(rf"{_TIME}\s*(?:[-\u2010-\u2015\u2212~\u301c]|to)\s*{_TIME}")
"""Word processors turn a hyphen into a dash, and Japanese has a wave for it."""
_PAUSED = "paused"
"""This file exists while a volunteer needs the machine for something else."""
IDLE_FILE = "rests"
"""This file exists while the peer runs without a trainer. The peer writes it, `pause` reads it."""
_LIMIT = "limit"
"""The peer keeps `Schedule.limit` in this file, also while it is paused."""


@dataclass(frozen=True)
class Hours:
    """Local time from `reset_for_start` to `end`. The end may be on the next day."""

    begin: time
    end: time

    def __str__(self) -> str:
        return f"{self.begin:%H:%M}-{self.end:%H:%M}"

    @property
    def share_of_day(self) -> float:
        return (self.end.hour - self.begin.hour + (self.end.minute - self.begin.minute) / 60) % 24 / 24

    def includes(self, now: datetime) -> bool:
        clock = now.time()
        if self.begin < self.end:
            return self.begin <= clock < self.end
        return clock >= self.begin or clock < self.end


def parse_hours(text: str) -> Hours:
    """Reads a span such as `22-7`, `22:30 - 06:45` or `10pm-7am`. Raises UsageError."""
    found = _SPAN.fullmatch(unicodedata.normalize("NFKC", text).strip().lower())
    try:
        if found is None or (found[3] is None) != (found[6] is None):  # "9-5pm" has two meanings
            raise ValueError
        begin, end = _time(*found.group(1, 2, 3)), _time(*found.group(4, 5, 6))
        if begin == end:
            raise ValueError
    except ValueError:
        raise UsageError(f"--hours: {text!r} is no span of the day such as 22-7 or 22:30-6:45") from None
    return Hours(begin, end)


def _time(hour: str, minute: str | None, half: str | None) -> time:
    """`half` is "a" or "p". Raises ValueError."""
    if not (1 <= int(hour) <= 12 if half else int(hour) <= 24):
        raise ValueError
    return time(int(hour) % 12 + 12 * (half == "p") if half else int(hour) % 24, int(minute or 0))


def format_command(word: str, state: Path | None) -> str:
    """The command line that reaches a peer from any folder. `state` is None for a default state folder."""
    return f"tapestry {word}" + ("" if state is None else f" --state {shell_word(state.absolute())}")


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


def is_idle(state: Path) -> bool:
    """Whether the peer has no trainer now."""
    return (state / IDLE_FILE).exists()


def read_limit(state: Path) -> tuple[str, str]:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((state / _LIMIT).read_bytes(), type=tuple[str, str])
    return "", ""


def save_limit(state: Path, limit: tuple[str, str]) -> None:
    if limit != read_limit(state):
        with suppress(StateError):  # a peer may rest with a full disk
            replace_file(state / _LIMIT, [msgspec.json.encode(limit)])


def reset_for_start(state: Path) -> None:
    """Ends a pause when a peer starts: a volunteer who types the command again wants the machine to work."""
    resume(state)
    save_idle(state, idle=True)


def save_idle(state: Path, *, idle: bool) -> None:
    if idle:
        (state / IDLE_FILE).touch()
    else:
        (state / IDLE_FILE).unlink(missing_ok=True)
