"""A limit on a node's sending rate: all streams keep it together, and short frames do not wait.

The throttle allows a first burst of half a second's bytes.
"""

import asyncio

import pytest

from swarm.clock import monotonic_s
from swarm.net.throttle import Throttle
from tests.async_tests import in_virtual_time

MEGABYTE = 1_000_000
ONE_MEGABYTE_PER_S = 8 * MEGABYTE


@pytest.mark.parametrize("stream_count", [1, 5])
@in_virtual_time
async def test_all_streams_keep_the_limit_together(stream_count: int) -> None:
    total_megabytes = 20
    throttle = Throttle(limit_bps=ONE_MEGABYTE_PER_S)
    began_s = monotonic_s()

    async def send_own_share() -> None:
        for _ in range(total_megabytes // stream_count):
            await throttle.wait_for_turn(size_bytes=MEGABYTE)

    await asyncio.gather(*(send_own_share() for _ in range(stream_count)))

    assert monotonic_s() - began_s == pytest.approx(total_megabytes, abs=0.6)


@in_virtual_time
async def test_short_frames_go_at_once_and_delay_the_bulk_that_follows() -> None:
    throttle = Throttle(limit_bps=ONE_MEGABYTE_PER_S)
    began_s = monotonic_s()
    bulk_transfer = asyncio.create_task(throttle.wait_for_turn(size_bytes=10 * MEGABYTE))
    await asyncio.sleep(0)

    for _ in range(100):
        await throttle.wait_for_turn(size_bytes=MEGABYTE // 100)
    assert monotonic_s() == began_s

    # This makes 12 MB in all, which take 11.5 s after the burst.
    await throttle.wait_for_turn(size_bytes=MEGABYTE)
    assert monotonic_s() - began_s > 11.4
    await bulk_transfer


@in_virtual_time
async def test_what_was_cancelled_costs_nothing() -> None:
    throttle = Throttle(limit_bps=ONE_MEGABYTE_PER_S)
    for _ in range(10):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await throttle.wait_for_turn(size_bytes=100 * MEGABYTE)
    began_s = monotonic_s()

    await throttle.wait_for_turn(size_bytes=MEGABYTE)

    assert monotonic_s() - began_s <= 1


@pytest.mark.parametrize(
    ("measured_up_and_down", "reported_up_and_down"),
    [
        pytest.param((0, 0), (5, 5), id="the limit stands in for missing measurements"),
        pytest.param((3, 90), (3, 90), id="upload below the limit"),
        pytest.param((50, 90), (5, 90), id="upload above the limit"),
        pytest.param((50, 2), (5, 2), id="slow download"),
    ],
)
def test_reported_rate_is_capped_by_the_throttle(
    measured_up_and_down: tuple[int, int], reported_up_and_down: tuple[int, int]
) -> None:
    assert Throttle(limit_bps=5).capped(measured_up_and_down) == reported_up_and_down
