"""The daily traffic that a node reports."""

import asyncio
from types import SimpleNamespace
from typing import Any

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.node.discovery.network import report_traffic


def test_the_first_figure_is_right_although_a_long_round_sends_in_one_burst() -> None:
    lanes = SimpleNamespace(carried_bytes=0)
    reported = list[Any]()
    network: Any = SimpleNamespace(carried_bytes=lambda: lanes.carried_bytes)

    async def play() -> None:
        reporting = asyncio.create_task(report_traffic(network, 300.0, reported.append))
        for _ in range(2):
            await asyncio.sleep(10)
            lanes.carried_bytes += 10**8
            await asyncio.sleep(290)
        await asyncio.sleep(1)
        reporting.cancel()

    run_virtual(play())
    assert reported == [events.Traffic(bytes=rounds * 10**8, bytes_per_day=288 * 10**8) for rounds in (1, 2)]
