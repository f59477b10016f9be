"""A short chain of rounds, and helpers that write its checkpoints.

A checkpoint is a snapshot of a head, the state after a committed round. With it, a peer saves its residual: what rounds
have not yet taken of its updates.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import numpy as np

from swarm import events
from swarm.chain.run import Run
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head
from swarm.storage.residual import Residual
from swarm.storage.store import Store
from tests.simulation import peer_identity
from tests.unit.chain.samples import ELEMENTS, make_chain, small_charter

RUN = Run(small_charter())
CHAIN = make_chain(RUN, rounds=4)
HEADS = [CHAIN[0].before] + [sample.after for sample in CHAIN]
"""The head after each round, from round 0 on."""
PARTICIPANT = peer_identity(0).peer_id
"""The peer that writes the checkpoints. It is in the roster of every round."""
RESIDUAL_N = (np.random.default_rng(3).standard_normal(ELEMENTS) * 0.01).astype(np.float32)


async def make_residual(values_N: np.ndarray = RESIDUAL_N) -> Residual:
    residual = Residual(RUN.fragments)
    await residual.keep(fragment=0, x_F=values_N)
    return residual


@asynccontextmanager
async def running_checkpoints(store: Store) -> AsyncIterator[tuple[Checkpoints, list[events.AnyEvent]]]:
    """Yield a `Checkpoints` whose background writer is running, and the list that receives its events."""
    reported: list[events.AnyEvent] = []
    checkpoints = Checkpoints(RUN, PARTICIPANT, store, reported.append)
    writer = asyncio.create_task(checkpoints.run())
    try:
        yield checkpoints, reported
    finally:
        writer.cancel()
        await asyncio.gather(writer, return_exceptions=True)


def write_checkpoint(store: Store, head: Head) -> list[events.AnyEvent]:
    """Save a head and `RESIDUAL_N`, and return the events that this causes."""

    async def main() -> list[events.AnyEvent]:
        async with running_checkpoints(store) as (checkpoints, reported):
            await checkpoints.keep(head, await make_residual(), carried_tokens=0)
            checkpoints.queue_head(head)
            await checkpoints.finish()
        return reported

    return asyncio.run(main())
