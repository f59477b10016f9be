"""Stops a simulated peer as Ctrl+C would, in the same order of steps as a real node's shutdown."""

import asyncio

from tests.simulation import Simulation

LEAVE_LIMIT_S = 1.0
"""How long a peer may take to tell the others that it leaves, as in `swarm.node.lifecycle.stopping`."""


async def interrupt(sim: Simulation, number: int) -> None:
    """Cancel a peer's round wherever it is, let it tell the others that it leaves, and end its process."""
    peer = sim.peers[number]
    earlier_kills = sim.network.kill_count(peer.id)
    try:
        if peer.engine is not None and peer.task is not None:
            peer.task.cancel()
            await asyncio.wait((peer.task,))
            leaving = asyncio.create_task(peer.engine.leave())
            await asyncio.wait((leaving,), timeout=LEAVE_LIMIT_S)
            if not leaving.done():
                leaving.cancel()
            elif not leaving.cancelled():
                leaving.result()  # raises if it has failed
    finally:
        # Another fault may have killed the peer meanwhile, and its next process must not be killed.
        if sim.network.kill_count(peer.id) == earlier_kills:
            sim.kill(number)


async def say_goodbye(sim: Simulation, number: int) -> None:
    """Stop a peer cleanly: it hands over its vote to the others, and is then interrupted."""
    engine = sim.peers[number].engine
    try:
        if engine is not None:
            await engine.hand_over()
        if sim.peers[number].engine is engine and sim.is_alive(number):
            await interrupt(sim, number)
    finally:
        if sim.peers[number].engine is engine and sim.is_alive(number):
            sim.kill(number)  # the handover was cancelled or has failed
