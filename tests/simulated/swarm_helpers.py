"""Helpers for a small run with timed rounds: peer 0 is the member's auxiliary peer, and the others are volunteers."""

import asyncio
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np

from swarm.charter.manifest import Charter
from swarm.round.context import Context
from tests.simulation import REGIONS, Simulation, make_charter, with_timed_rounds

ROUND_S = 6.0


async def start_timed_run(
    trainers: int, *, behind_nat: Collection[int] = (), rounds: int = 3, charter: Charter | None = None
) -> Simulation:
    sim = Simulation(charter or with_timed_rounds(make_charter(1, ceiling_s=10.0, regions=REGIONS[:1]), ROUND_S))
    await sim.start(0, trains=False)
    for number in range(1, trainers + 1):
        await sim.start(number, dialable=number not in behind_nat)
    await sim.until_round(rounds)
    return sim


@contextmanager
def narrow_broadcast_tree(fan_out: int, few: int = 1) -> Generator[None]:
    """Make leaders with more than `few` followers send all their frames along a forwarding tree."""
    with (
        patch("swarm.round.broadcast.MAX_DIRECT_COPIES", few),
        patch("swarm.round.broadcast.SHORT_BYTES", 0),
        patch("swarm.round.broadcast.FAN_OUT", fan_out),
    ):
        yield


def round_context(sim: Simulation, number: int) -> Context:
    engine = sim.peers[number].engine
    assert engine is not None
    assert engine.ctx is not None
    return engine.ctx


def voting_peers(sim: Simulation, number: int) -> set[int]:
    return {each for each, peer in sim.peers.items() if peer.id in round_context(sim, number).voter_set.voters}


def counted_peers(sim: Simulation, number: int, round_number: int | None = None) -> set[int]:
    """Return the peers whose updates a round counted, by peer `number`'s record. The default is its last round."""
    decided = sim.decided(number, round_number or sim.committed(number))
    ids = {decided.roster.peers[participant] for participant in decided.counted}
    return {each for each, peer in sim.peers.items() if peer.id in ids}


async def run_more_rounds(sim: Simulation, count: int, *numbers: int) -> None:
    await sim.until_round(max(map(sim.committed, sim.peers)) + count, *numbers, within_s=count * ROUND_S + 60)


async def wait_until(is_so: Callable[[], object], every_s: float = 0.1) -> None:
    async with asyncio.timeout(120):
        while not is_so():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(every_s)


def flip_bit(sim: Simulation, number: int, element: int = 5) -> None:
    base_N = round_context(sim, number).head.base_N
    chunk, index = divmod(element, base_N.grid.chunk_elements)
    flipped_n = base_N.chunk(chunk).copy()
    flipped_n.view(np.uint32)[index] ^= 1 << 20
    base_N.write(chunk, flipped_n)


async def finish_and_check(sim: Simulation) -> None:
    await sim.finish()
    sim.check()
