"""Simulates Ctrl+C in virtual time, in the same order of steps as a real node's shutdown."""

import asyncio

from tests.simulation import Simulation

LEAVE_LIMIT_S = 1.0
"""As in `swarm.node.lifecycle.stopping`."""


async def interrupt(sim: Simulation, number: int) -> None:
    """Cancels a peer's round wherever it is, lets it say goodbye, and ends its process."""
    peer = sim.peers[number]
    life = sim.network.kill_count(peer.id)
    try:
        if peer.engine is not None and peer.task is not None:
            peer.task.cancel()
            await asyncio.wait((peer.task,))
            leaving = asyncio.create_task(peer.engine.leave())
            await asyncio.wait((leaving,), timeout=LEAVE_LIMIT_S)
            if not leaving.cancel() and not leaving.cancelled():
                leaving.result()
    finally:
        if sim.network.kill_count(peer.id) == life:
            sim.kill(number)


async def say_goodbye(sim: Simulation, number: int) -> None:
    """A clean stop: the peer hands over its vote first."""
    engine = sim.peers[number].engine
    try:
        if engine is not None:
            await engine.hand_over()
        if sim.peers[number].engine is engine and sim.is_alive(number):
            await interrupt(sim, number)
    finally:
        if sim.peers[number].engine is engine and sim.is_alive(number):
            sim.kill(number)  # the goodbye was cut off
