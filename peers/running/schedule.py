"""Runs a peer whenever this machine is free. The peer leaves the run during a pause and outside its `--hours`."""

import re
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, time
from pathlib import Path

from peers.running import pausing
from peers.running.supervisor import Peer
from swarm.clock import pause_s, unix_s
from swarm.errors import UsageError

FREE_WITHIN_S = 3.0
"""A paused trainer has so long to end its step. Then it is killed, which frees the accelerator's memory."""
_LOOK_EVERY_S = 0.25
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


class Schedule:
    """`run` blocks until the last round or until `stop`. A signal handler may call `stop`."""

    def __init__(self, state: Path, hours: str | None, show: Callable[[str], None]) -> None:
        self._state, self._show = state, show
        self._hours = None if hours is None else parse_hours(hours)
        self._peer: Peer | None = None
        self._is_stopped = False
        self._leaves_to_rest = False

    def stop(self) -> None:
        # The peer would take a first Ctrl+C for a second one, and cut its hand-over off.
        is_leaving = self._leaves_to_rest and not self._is_stopped
        self._is_stopped = True
        if self._peer is not None and not is_leaving:
            self._peer.stop()

    def reason_to_rest(self) -> str:
        """Empty if this machine may work now."""
        if pausing.is_paused(self._state):
            return "paused: this machine is free; `tapestry resume` goes on"
        if self._hours is not None and not self._hours.allow(datetime.fromtimestamp(unix_s())):
            return f"resting until {self._hours.begin:%H:%M}"
        return ""

    def run(self, first: Peer | None, another: Callable[[], Peer]) -> Path | None:
        """Runs `first`, and `another` after each rest. Returns the exported Shared Base. Raises as `Peer.run`."""
        self._peer = first
        while not self._is_stopped:
            if self._peer is not None:
                pausing.say_rests(self._state, rests=False)
                if not self._ends_for_a_rest(self._peer) or self._is_stopped:
                    return self._peer.exported
                pausing.say_rests(self._state, rests=True)
                self._peer = None
            elif reason := self.reason_to_rest():
                self._show(reason)
                pause_s(_LOOK_EVERY_S)
            else:
                self._show("starting")
                self._peer = another()
        return None

    def _ends_for_a_rest(self, peer: Peer) -> bool:
        """Runs one peer to its end."""
        has_ended = threading.Event()

        def watch() -> None:
            while not self.reason_to_rest() or self._is_stopped:
                if has_ended.wait(_LOOK_EVERY_S):
                    return
            self._leaves_to_rest, is_paused = True, pausing.is_paused(self._state)
            peer.stop(FREE_WITHIN_S if is_paused else None)
            # The trainer is gone by then, while a voter's node may still hand over.
            if is_paused and not has_ended.wait(2 * FREE_WITHIN_S):
                pausing.say_rests(self._state, rests=True)

        threading.Thread(target=watch, daemon=True).start()
        try:
            peer.run()
        finally:
            has_ended.set()
        rests, self._leaves_to_rest = self._leaves_to_rest, False
        return rests
