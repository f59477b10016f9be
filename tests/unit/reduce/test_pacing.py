"""Tests of `LanePacer`, which keeps a peer's outgoing streams (lanes) at the same relative pace, in virtual time."""

import asyncio
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

import pytest

from benchmarks.memory_network import run_virtual
from swarm.clock import monotonic_s
from swarm.reduce.pacing import LanePacer, PacedLane


@dataclass
class FakeStream:
    """Records the rate limits that the pacer sets, in bytes per second. None lifts the limit."""

    limits: list[int | None] = field(default_factory=list[int | None])

    def limit_rate(self, bytes_per_s: int | None) -> None:
        self.limits.append(bytes_per_s)


def open_lane(pacer: LanePacer, *, chunks: int) -> AbstractContextManager[PacedLane]:
    return pacer.lane(FakeStream(), chunks, rate_bps=None)


async def send(lane: PacedLane, *, chunks: int, chunk_s: float) -> float:
    """Send chunks that take `chunk_s` each, and return the seconds that this took, including waits."""
    began_s = monotonic_s()
    for _ in range(chunks):
        await lane.wait_for_turn()
        await asyncio.sleep(chunk_s)
        lane.mark_sent()
    return monotonic_s() - began_s


def test_a_fast_lane_waits_for_a_slow_one_and_both_end_together() -> None:
    async def main() -> None:
        pacer = LanePacer()
        slow_chunk_s = 0.011

        with open_lane(pacer, chunks=100) as fast, open_lane(pacer, chunks=100) as slow:
            fast_s, slow_s = await asyncio.gather(
                send(fast, chunks=100, chunk_s=0.010), send(slow, chunks=100, chunk_s=slow_chunk_s)
            )

        assert abs(slow_s - fast_s) < 3 * slow_chunk_s

    run_virtual(main())


def test_a_lane_of_many_chunks_does_not_wait_for_the_last_one_of_a_lane_of_few() -> None:
    async def main() -> None:
        pacer = LanePacer()

        with open_lane(pacer, chunks=100) as many, open_lane(pacer, chunks=5) as few:
            durations_s = await asyncio.gather(send(many, chunks=100, chunk_s=0.01), send(few, chunks=5, chunk_s=0.2))

        # Each lane alone would take one second.
        assert max(durations_s) < 1.01

    run_virtual(main())


def test_stalled_lane_delays_the_others_only_for_a_bounded_time() -> None:
    async def main() -> None:
        pacer = LanePacer()

        with open_lane(pacer, chunks=100) as fast, open_lane(pacer, chunks=100) as stalled:
            await stalled.wait_for_turn()
            duration_s = await send(fast, chunks=100, chunk_s=0.01)

        # Sending takes 1 s. A lane waits for at most half a second, plus a fifth of the elapsed time.
        assert 1.0 < duration_s < 2.0

    run_virtual(main())


def test_a_lane_with_nothing_to_send_holds_up_nobody() -> None:
    async def main() -> None:
        pacer = LanePacer()

        with open_lane(pacer, chunks=10) as busy, open_lane(pacer, chunks=10):
            duration_s = await send(busy, chunks=10, chunk_s=0.01)

        assert duration_s == pytest.approx(10 * 0.01)  # pyright: ignore[reportUnknownMemberType]

    run_virtual(main())


def test_closed_lane_delays_nobody() -> None:
    async def main() -> None:
        pacer = LanePacer()
        with open_lane(pacer, chunks=10) as fast:
            with open_lane(pacer, chunks=10) as stalled:
                await stalled.wait_for_turn()
                sending = asyncio.create_task(send(fast, chunks=10, chunk_s=0.0))
                await asyncio.sleep(0.01)
                assert not sending.done()

            closed_s = monotonic_s()
            await sending

            assert monotonic_s() - closed_s < 0.001

    run_virtual(main())


def test_rate_limit_is_lifted_near_the_end_of_a_lane() -> None:
    async def main() -> None:
        stream = FakeStream()

        with LanePacer().lane(stream, chunks=20, rate_bps=80_000.0) as lane:
            # The planned rate is 10,000 bytes a second, and a lane may exceed it by a fifth.
            assert stream.limits == [12_000]

            for sent_chunks in range(1, 21):
                await lane.wait_for_turn()
                lane.mark_sent()
                is_unlimited = stream.limits[-1] is None
                assert is_unlimited == (sent_chunks >= 17)  # 85 % of the chunks

        assert stream.limits[-1] is None

    run_virtual(main())
