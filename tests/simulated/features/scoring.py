"""Gives a simulated peer a held-out loss."""

import asyncio
from collections.abc import Callable

from swarm.charter.manifest import Corpus
from tests.simulated.swarm_helpers import round_context
from tests.simulation import Simulation

HELD_OUT_CORPUS = Corpus(name="text", digest="ab" * 32, bytes=1, tokens=1, licences=("CC0-1.0",))


async def keep_reporting_loss(sim: Simulation, number: int, loss_of: Callable[[int], float]) -> None:
    while True:
        ctx = round_context(sim, number)
        scored = ctx.head.round - 1  # a slow trainer's score comes after the next commit
        sim.peers[number].engine.training.scored(scored, loss_of(scored))
        await asyncio.sleep(0.5)
