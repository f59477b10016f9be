"""A limit on a node's sending rate: all streams keep it together, and short frames do not wait."""

import asyncio

import pytest

from benchmarks.memory_network import run_virtual
from swarm.clock import monotonic_s
from swarm.net.throttle import Throttle

MBIT = 1_000_000


@pytest.mark.parametrize("streams", [1, 5])
def test_all_streams_keep_the_limit_together(streams: int) -> None:
    async def main() -> None:
        throttle = Throttle(8 * MBIT)
        began_s = monotonic_s()

        async def send() -> None:
            for _ in range(20 // streams):
                await throttle.wait_for_turn(MBIT)

        await asyncio.gather(*(send() for _ in range(streams)))
        assert monotonic_s() - began_s == pytest.approx(20, abs=0.6)

    run_virtual(main())


def test_short_frames_go_at_once_and_delay_the_bulk_that_follows() -> None:
    async def main() -> None:
        throttle = Throttle(8 * MBIT)
        began_s = monotonic_s()
        bulk = asyncio.create_task(throttle.wait_for_turn(10 * MBIT))
        await asyncio.sleep(0)
        for _ in range(100):
            await throttle.wait_for_turn(10_000)
        assert monotonic_s() == began_s
        await throttle.wait_for_turn(MBIT)
        assert monotonic_s() - began_s > 11.4
        await bulk

    run_virtual(main())


def test_what_was_cancelled_costs_nothing() -> None:
    async def main() -> None:
        throttle = Throttle(8 * MBIT)
        for _ in range(10):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await throttle.wait_for_turn(100 * MBIT)
        began_s = monotonic_s()
        await throttle.wait_for_turn(MBIT)
        assert monotonic_s() - began_s <= 1

    run_virtual(main())


@pytest.mark.parametrize(
    ("measured", "said"),
    [((0, 0), (5, 5)), ((3, 90), (3, 90)), ((50, 90), (5, 90)), ((50, 2), (5, 2))],
)
def test_reported_rate_is_capped_by_the_throttle(measured: tuple[int, int], said: tuple[int, int]) -> None:
    assert Throttle(5).capped(measured) == said
