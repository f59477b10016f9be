"""Measures a node's traffic in both directions. The ledger has only sent frames, and none of libp2p's upkeep."""

import asyncio
from typing import NoReturn

from swarm import events
from swarm.clock import monotonic_s
from swarm.node.discovery.network import Network

EVERY_S = 60.0
_DAY_S = 86_400


async def keep_reporting(network: Network, round_s: float, sink: events.Sink) -> NoReturn:
    """Start this once the node has the Shared Base, so that its download is no part of the daily rate.

    Args:
        round_s: the charter's length of a round, or 0. Traffic comes in bursts, so only whole rounds give its rate.
    """

    def carried() -> int:
        return network.transport.lanes.carried_bytes + network.daemon.carried_bytes

    began_s, before = monotonic_s(), carried()
    while True:
        await asyncio.sleep(max(EVERY_S, round_s))
        total = carried()
        sink(events.Traffic(bytes=total, bytes_per_day=round((total - before) * _DAY_S / (monotonic_s() - began_s))))
