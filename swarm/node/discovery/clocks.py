"""Checks this machine's clock against those of other peers, and warns if it is wrong.

Rounds do not use the wall clock, but announcements expire after half a minute, and passports have a period of validity.
A peer whose clock is off by minutes therefore does not see others or is not seen, and nothing else would explain why.

Each peer reports its time over an authenticated stream. The median of a few answers decides, so no single peer can make
a correct clock look wrong.
"""

import asyncio
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from math import isfinite
from statistics import median_high, median_low
from typing import NoReturn

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.clock import WallClock, monotonic_s
from swarm.errors import CharterError, NetworkError, PassportError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.telemetry import warnings

MAX_ERROR_S = 15.0
"""The largest tolerated error, which is half of an announcement's lifetime."""
MAX_ASKED = 8
CHECK_EVERY_S = 60.0
_ASK_LIMIT_S = 2.0


class ClockCheck:
    """Compares this machine's clock with other peers', and reports when it becomes wrong or right again."""

    def __init__(self, wall_clock: WallClock, sink: events.Sink) -> None:
        self._wall_clock = wall_clock
        self._sink = sink
        self._checks = 0
        self._reported_error_s = 0.0
        """By how much the clock was ahead when it was last reported, or 0 if it is right."""

    @property
    def is_wrong(self) -> bool:
        return self._reported_error_s != 0

    @contextmanager
    def explain_errors(self) -> Generator[None]:
        """If the clock is wrong, name it as the likely cause of any error in the block that it could explain."""
        try:
            yield
        except (CharterError, NetworkError, PassportError) as error:
            if self.is_wrong:
                advice = f"{warnings.clock_error(self._reported_error_s)}: {warnings.SET_CLOCK}, and start again"
                error.args = (f"{error}. The likely cause is that {advice}",)
            raise

    async def keep_checking(self, caller: Caller, peers: Callable[[], Sequence[PeerId]]) -> NoReturn:
        """Check now and then once a minute, with different peers each time."""
        while True:
            await self.check(caller, peers())
            await asyncio.sleep(CHECK_EVERY_S)

    async def check(self, caller: Caller, peers: Sequence[PeerId]) -> int:
        """Ask a few of `peers` for the time in parallel, and return how many answered promptly."""
        self._checks += 1
        others = [peer for peer in peers if peer != caller.peer_id]
        sample = sample_peers(others, MAX_ASKED, f"clock/{self._checks}")
        answers = await asyncio.gather(*(self._measure_offset_s(caller, peer) for peer in sample))

        offsets_s = [answer for answer in answers if answer is not None]
        if offsets_s:
            self._report_if_changed(clock_error_s(offsets_s), len(offsets_s))
        return len(offsets_s)

    def _report_if_changed(self, error_s: float, peers: int) -> None:
        is_wrong = error_s != 0
        if is_wrong == self.is_wrong and abs(error_s - self._reported_error_s) <= MAX_ERROR_S:
            return

        self._reported_error_s = error_s
        if is_wrong:
            self._sink(events.ClockWrong(ahead_s=error_s, peers=peers))
        else:
            self._sink(events.Note(text=warnings.CLOCK_AGREES))

    async def _measure_offset_s(self, caller: Caller, peer: PeerId) -> float | None:
        """Return by how much this clock is ahead of a peer's, or None if the peer gives no usable answer."""
        asked_s = monotonic_s()
        answer = await caller.try_ask(peer, wire.GetTime(), wire.TimeIs, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
        if answer is None or not isfinite(answer.at):
            return None

        # Assume that the peer read its clock halfway through the round trip.
        local_time_s = self._wall_clock() - (monotonic_s() - asked_s) / 2
        return local_time_s - answer.at


def clock_error_s(ahead_s: Sequence[float]) -> float:
    """Return the error of a clock that is ahead of several others by `ahead_s`, or 0 if it is close enough.

    The median decides. With an even number of answers, both middle ones must show an error in the same direction.
    """
    low = median_low(ahead_s)
    high = median_high(ahead_s)
    if low > MAX_ERROR_S:
        return low
    if high < -MAX_ERROR_S:
        return high
    return 0.0
