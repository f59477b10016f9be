"""Parses `--hours`, and keeps the small files through which `tapestry pause` and `resume` talk to a running peer.

These commands have no connection to the peer, so they use three files in its state folder:

    paused    written by `tapestry pause`, polled by the peer, and removed by `resume` or when the peer is stopped
    rests     written by the peer while it is *idle*, which means that it has no trainer, for whatever reason
    limit     written by the peer: any other reason to idle (its hours, its data cap or a game), and when that ends
"""

import re
import unicodedata
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, time
from pathlib import Path
from typing import NamedTuple

import msgspec

from swarm.errors import StateError, UsageError
from swarm.platform.files import remove_file
from swarm.storage.disk import replace_file
from swarm.text.escaping import shell_word

_TIME = r"(\d{1,2})(?:[:.h]?(\d\d))?\s*(?:([ap])\.?m\.?|h)?"
_SPAN = re.compile(rf"{_TIME}\s*(?:[-\u2010-\u2015\u2212~\u301c]|to)\s*{_TIME}")
"""Matches a span of the day. Word processors turn a hyphen into a dash, and Japanese uses a wave dash."""
_PAUSED_FILE = "paused"
"""This file exists while a volunteer needs the machine for something else."""
IDLE_FILE = "rests"
"""This file exists while the peer has no trainer. The peer writes it, and `tapestry pause` reads it."""
_IDLE_CAUSE_FILE = "limit"
"""The peer keeps its `IdleCause` in this file, also while it is paused."""


class IdleCause(NamedTuple):
    """A reason to idle that `tapestry resume` does not end: the peer's hours, its data cap, or a game."""

    reason: str = ""
    """A sentence for the user, or "" if there is no such reason."""
    until: str = ""
    """The time or the day at which it ends, or "" if that is unknown."""


@dataclass(frozen=True)
class Hours:
    """A daily span of local time from `begin` to `end`. The end may be on the next day."""

    begin: time
    end: time

    def __str__(self) -> str:
        return f"{self.begin:%H:%M}-{self.end:%H:%M}"

    @property
    def share_of_day(self) -> float:
        hours = self.end.hour - self.begin.hour + (self.end.minute - self.begin.minute) / 60
        return (hours % 24) / 24

    def includes(self, now: datetime) -> bool:
        """Return whether a moment falls within the span."""
        clock = now.time()
        if self.begin < self.end:
            return self.begin <= clock < self.end
        return clock >= self.begin or clock < self.end


def parse_hours(text: str) -> Hours:
    """Parse a span such as `22-7`, `22:30 - 06:45` or `10pm-7am`, or raise a `UsageError`."""
    match = _SPAN.fullmatch(unicodedata.normalize("NFKC", text).strip().lower())
    try:
        if match is None:
            raise ValueError
        begin_hour, begin_minute, begin_meridiem, end_hour, end_minute, end_meridiem = match.groups()
        if (begin_meridiem is None) != (end_meridiem is None):  # "9-5pm" has two meanings.
            raise ValueError
        begin = _parse_time(begin_hour, begin_minute, begin_meridiem)
        end = _parse_time(end_hour, end_minute, end_meridiem)
        if begin == end:
            raise ValueError
    except ValueError:
        raise UsageError(f"--hours: {text!r} is no span of the day such as 22-7 or 22:30-6:45") from None
    return Hours(begin, end)


def _parse_time(hour_text: str, minute_text: str | None, meridiem: str | None) -> time:
    """Return a time of day, or raise a `ValueError`. `meridiem` is "a", "p", or None for the 24-hour clock."""
    hour = int(hour_text)
    minute = int(minute_text or 0)
    if meridiem is None:
        if hour > 24:
            raise ValueError
        return time(hour % 24, minute)

    if not 1 <= hour <= 12:
        raise ValueError
    offset = 12 if meridiem == "p" else 0
    return time(hour % 12 + offset, minute)


def format_command(name: str, state: Path | None) -> str:
    """Return a command line that reaches a peer from any folder. `state` is None for a default state folder."""
    if state is None:
        return f"tapestry {name}"
    return f"tapestry {name} --state {shell_word(state.absolute())}"


def pause(state: Path) -> None:
    """Ask the peer with this state folder to free the machine."""
    (state / _PAUSED_FILE).touch()


def resume(state: Path) -> bool:
    """Let the peer continue, and return whether it was paused."""
    was_paused = is_paused(state)
    remove_file(state / _PAUSED_FILE, missing_ok=True)
    return was_paused


def is_paused(state: Path) -> bool:
    """Return whether a pause has been requested."""
    return (state / _PAUSED_FILE).exists()


def is_idle(state: Path) -> bool:
    """Return whether the peer has reported that it has no trainer now."""
    return (state / IDLE_FILE).exists()


def save_idle(state: Path, *, idle: bool) -> None:
    """Report whether the peer has no trainer now."""
    if idle:
        (state / IDLE_FILE).touch()
    else:
        remove_file(state / IDLE_FILE, missing_ok=True)


def read_idle_cause(state: Path) -> IdleCause:
    """Return why the peer would idle even without a pause."""
    with suppress(OSError, msgspec.DecodeError):
        reason, until = msgspec.json.decode((state / _IDLE_CAUSE_FILE).read_bytes(), type=tuple[str, str])
        return IdleCause(reason, until)
    return IdleCause()


def save_idle_cause(state: Path, cause: IdleCause) -> None:
    """Save what `read_idle_cause` returns, if it has changed."""
    if cause != read_idle_cause(state):
        with suppress(StateError):  # A peer may idle with a full disk.
            replace_file(state / _IDLE_CAUSE_FILE, [msgspec.json.encode(cause)])


def reset_for_start(state: Path) -> None:
    """Report that a starting peer has no trainer yet.

    A pause stays in force, because only a crash or a failure leaves one behind, and a service then restarts by itself.
    """
    save_idle(state, idle=True)
