"""A node's reports of its total traffic, and of the bytes per day that it expects from that."""

import asyncio
from types import SimpleNamespace
from typing import Any

from swarm import events
from swarm.node.discovery.network import report_traffic
from tests.async_tests import in_virtual_time

ROUND_S = 300
ROUNDS_PER_DAY = 86_400 // ROUND_S
BYTES_PER_ROUND = 10**8


@in_virtual_time
async def test_the_first_figure_is_right_although_a_long_round_sends_in_one_burst() -> None:
    bursts: list[int] = []
    network: Any = SimpleNamespace(carried_bytes=lambda: sum(bursts))
    reports: list[events.AnyEvent] = []
    reporting = asyncio.create_task(report_traffic(network, round_s=ROUND_S, sink=reports.append))

    for _ in range(2):
        await asyncio.sleep(10)
        bursts.append(BYTES_PER_ROUND)
        await asyncio.sleep(ROUND_S - 10)
    await asyncio.sleep(1)
    reporting.cancel()

    assert reports == [
        events.Traffic(bytes=BYTES_PER_ROUND, bytes_per_day=ROUNDS_PER_DAY * BYTES_PER_ROUND),
        events.Traffic(bytes=2 * BYTES_PER_ROUND, bytes_per_day=ROUNDS_PER_DAY * BYTES_PER_ROUND),
    ]
