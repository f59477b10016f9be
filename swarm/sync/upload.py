"""Shares a peer's uplink between rounds and other peers' downloads.

Between rounds, downloads get the whole uplink. From a round's roster until its end, training comes first. On a home
link the round needs all of it, so downloads get only a tenth. A round can afford to lose a fifth, and a tenth lets
newcomers make progress even if rounds never pause. A server with a fast link spends most of a round waiting for slower
peers, so its downloads get whatever the round leaves.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.net.tasks import Signal

SHARE = 0.1
"""The minimum share of the measured uplink that downloads get during a round."""
_UNMEASURED_BPS = 10_000_000
"""The uplink that is assumed until a round has measured it."""
_RESERVE_FACTOR = 1.5
"""A round reserves this many times the rate that it needs."""
_WINDOW_S = 20.0
"""The period over which downloads measure the uplink. It is long enough for their buffers to matter little."""
_KEPT_WINDOWS = 30
_LINKS_PER_SLOT = 5
"""The bandwidth of one download, in multiples of the charter's slowest link. That is half of a home PC's downlink."""
_MAX_SLOTS = 32


class Upload:
    """Paces everything that one peer sends to downloaders, so that its rounds keep priority."""

    def __init__(self, up_bps: Callable[[], int], run: Run | None = None) -> None:
        """Create a pacer.

        Args:
            up_bps: Returns the measured uplink in bits per second, or 0 before any measurement.
            run: The run's settings. Without them, downloads get only the minimum share during a round.
        """
        self._up_bps = up_bps
        self._run = run
        self._max_round_bits = 0
        """The most that the current round can make this peer send."""
        self._reduce_durations_s = deque[float](maxlen=3)
        """The durations of the last all-reduces."""
        self._window_rates_bps = deque[float](maxlen=_KEPT_WINDOWS)
        """The rates that downloads achieved in recent windows of time."""
        self._window_began_s = 0.0
        self._window_bytes = 0
        self._is_in_round = False
        self._share_used_until_s = 0.0
        """The time at which the downloads' share will have carried everything that was let through so far."""
        self._round_ended = Signal()

    @property
    def slot_count(self) -> int:
        """The number of simultaneous downloads that keep this uplink busy, or 0 if that is unknown."""
        if self._run is None or not self._run.charter.deadlines.are_scaled:
            return 0
        slowest_bps = self._run.charter.deadlines.slowest_bps
        return min(_MAX_SLOTS, int(self._link_bps / (_LINKS_PER_SLOT * slowest_bps)))

    @property
    def _link_bps(self) -> float:
        """The uplink's best known rate. Rounds among slow peers never show what a fast one can do, but downloads do."""
        return max([self._up_bps(), *self._window_rates_bps])

    def on_event(self, event: events.AnyEvent) -> None:
        """Track from this peer's own events whether a round is using the uplink.

        That lasts until the round ends, and not just until this peer has all results, because other peers may still
        fetch theirs from it.
        """
        match event:
            case events.RosterReady():
                self._is_in_round = True
                if self._run is not None:
                    run = self._run.of_round(event.round)
                    # At worst, this peer owns every chunk and sends the means to all others, plus its own update.
                    means_bytes = (len(event.peers) - 1) * run.encoded_bytes_total
                    self._max_round_bits = 8 * (means_bytes + run.part_bytes_total)
            case events.Reduced() if event.reduce_s > 0:
                self._reduce_durations_s.append(event.reduce_s)
            case (
                events.RoundCommitted()
                | events.RoundRejected()
                | events.RoundEmpty()
                | events.RoundAborted()
                | events.RoundInDoubt()
                | events.CaughtUp()
            ):
                self._is_in_round = False
                self._share_used_until_s = 0.0
                self._round_ended.fire()
            case _:
                pass

    async def wait_for_turn(self, size_bytes: int) -> None:
        """Wait until this many bytes may be sent."""
        if self._is_in_round:
            await self._wait_for_share(size_bytes)
        self._measure_rate(size_bytes)

    def _measure_rate(self, size_bytes: int) -> None:
        """Count bytes that are about to be sent, and note the rate of each window of time when it ends."""
        elapsed_s = monotonic_s() - self._window_began_s
        if elapsed_s >= _WINDOW_S:
            self._window_rates_bps.append(8 * self._window_bytes / elapsed_s)
            self._window_began_s = monotonic_s()
            self._window_bytes = 0
        self._window_bytes += size_bytes

    async def _wait_for_share(self, size_bytes: int) -> None:
        """Wait until the downloads' share of the uplink covers these bytes, or until the round ends."""
        share_bps = SHARE * (self._up_bps() or _UNMEASURED_BPS)
        if self._run is not None and self._reduce_durations_s:
            # Reserve the rate at which this round would be as quick as the fastest recent one. Downloads get the rest.
            reserved_bps = _RESERVE_FACTOR * self._max_round_bits / min(self._reduce_durations_s)
            share_bps = max(share_bps, self._link_bps - reserved_bps)

        cost_s = 8 * size_bytes / share_bps
        until_s = max(monotonic_s(), self._share_used_until_s) + cost_s
        self._share_used_until_s = until_s
        try:
            while self._is_in_round:
                left_s = until_s - monotonic_s()
                if left_s <= 0:
                    break
                await self._round_ended.wait_within(left_s)
        except asyncio.CancelledError:
            self._share_used_until_s -= cost_s  # A downloader that gives up must not delay the others.
            raise


def unlimited_upload() -> Upload:
    """Return an `Upload` that never waits, for a node that takes part in no rounds."""
    return Upload(lambda: 0)
