"""Helpers for runs with secure sums."""

import asyncio

from msgspec.structs import replace

from swarm import events
from swarm.charter.manifest import Charter, Governance, SecureSum
from tests.simulation import REGIONS, Simulation, make_charter


def secure_charter(ceiling_s: float = 10.0) -> Charter:
    rule = SecureSum(block_elements=64, initial_rms=0.1)
    made = make_charter(3, members=3, aggregation=rule, regions=REGIONS[:1], ceiling_s=ceiling_s)
    return replace(made, governance=Governance(amend_threshold=2))


async def wait_for_rounds_with_updates(sim: Simulation, count: int, number: int = 0, within_s: float = 120.0) -> None:
    peer = sim.peers[number]
    wanted = len(peer.events_of(events.RoundCommitted)) + count
    async with asyncio.timeout(within_s):
        while len(peer.events_of(events.RoundCommitted)) < wanted:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
