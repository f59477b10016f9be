"""Checks this machine's clock against the clocks of other peers.

Rounds use no wall clock. But announcements live for half a minute, and passports have a first and a last second. A peer
whose clock is minutes off does not see others, or is not seen, and no other message would tell why.

Every peer tells its time over a stream that proves its identity. The median of a few answers decides, so no single peer
can make a right clock look wrong.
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
"""Half of an announcement's life."""
MAX_ASKED = 8
CHECK_EVERY_S = 60.0
_ASK_LIMIT_S = 2.0


class ClockCheck:
    """Compares this machine's clock with other peers'. Reports once when it becomes wrong or right again."""

    def __init__(self, wall_clock: WallClock, sink: events.Sink) -> None:
        self._wall_clock = wall_clock
        self._sink = sink
        self._checks = 0
        self._ahead_s = 0.0
        """The error that was last reported."""

    @property
    def is_wrong(self) -> bool:
        return self._ahead_s != 0

    @contextmanager
    def blamed(self) -> Generator[None]:
        """Adds a wrong clock to the errors that it may cause."""
        try:
            yield
        except (CharterError, NetworkError, PassportError) as error:
            if self.is_wrong:
                clock = f"{warnings.clock_error(self._ahead_s)}: {warnings.SET_CLOCK}, and start again"
                error.args = (f"{error}. The likely cause is that {clock}",)
            raise

    async def keep_checking(self, caller: Caller, peers: Callable[[], Sequence[PeerId]]) -> NoReturn:
        """Checks now and every minute, with other peers each time."""
        while True:
            await self.check(caller, peers())
            await asyncio.sleep(CHECK_EVERY_S)

    async def check(self, caller: Caller, peers: Sequence[PeerId]) -> int:
        """Asks a few of `peers` at once and ignores slow ones. Returns how many answered."""
        self._checks += 1
        few = sample_peers([peer for peer in peers if peer != caller.peer_id], MAX_ASKED, f"clock/{self._checks}")
        answers = await asyncio.gather(*(self._ahead_of(caller, peer) for peer in few))
        ahead_s = [answer for answer in answers if answer is not None]
        if ahead_s:
            self._judge(clock_error_s(ahead_s), len(ahead_s))
        return len(ahead_s)

    def _judge(self, ahead_s: float, peers: int) -> None:
        if abs(ahead_s - self._ahead_s) <= MAX_ERROR_S and (ahead_s == 0) == (self._ahead_s == 0):
            return
        self._ahead_s = ahead_s
        if ahead_s != 0:
            self._sink(events.ClockWrong(ahead_s=ahead_s, peers=peers))
        else:
            self._sink(events.Note(text=warnings.CLOCK_AGREES))

    async def _ahead_of(self, caller: Caller, peer: PeerId) -> float | None:
        """Seconds by which this clock is ahead of a peer's; None if the peer does not answer."""
        asked_s = monotonic_s()
        answer = await caller.try_ask(peer, wire.GetTime(), wire.TimeIs, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
        if answer is None:
            return None
        then = self._wall_clock() - (monotonic_s() - asked_s) / 2  # the answer was written half-way
        return then - answer.at if isfinite(answer.at) else None


def clock_error_s(ahead_s: Sequence[float]) -> float:
    """The error in seconds of a clock that is ahead of other clocks by `ahead_s`; 0 if it is right enough.

    The median decides. With an even number of answers both middle ones must show an error in the same direction.
    """
    low, high = median_low(ahead_s), median_high(ahead_s)
    if low > MAX_ERROR_S:
        return low
    return high if high < -MAX_ERROR_S else 0.0
