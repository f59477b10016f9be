"""Helpers that start auxiliary peers, and wait until all peers follow one chain."""

import asyncio
from collections.abc import Callable

from swarm.chain.restarts import ballot_term
from swarm.charter.restart import Restart
from swarm.storage.history import History
from tests.simulated.swarm_helpers import counted_peers
from tests.simulation import Simulation

_PLENTY_BYTES = 10**9


async def start_auxiliary(
    sim: Simulation, number: int = 0, states: int = 8, free_bytes: Callable[[], int] = lambda: _PLENTY_BYTES
) -> None:
    peer = sim._machine(number)
    peer.store.kept_snapshots, peer.store.keeps_initial_state = 2, True
    history = History(sim.run_info, peer.store, states * sim.run_info.state_bytes, free_bytes, peer.log_event)
    await sim.start(number, trains=False, history=history)


async def assert_all_follow_restart(sim: Simulation, winner: Restart) -> None:
    """Waits until all living trainers count in the winner's term, and checks that one model remains."""
    living = [number for number in sim.peers if sim.is_alive(number)]
    engines = [sim.peers[number].engine for number in living]
    term = ballot_term(sim.run_info, winner)
    every_s = sim.charter.training.round_seconds / 20
    async with asyncio.timeout(40 * sim.charter.training.round_seconds):
        while not all(engine and engine.ctx and engine.ctx.voter_set.term == term for engine in engines):  # noqa: ASYNC110
            await asyncio.sleep(every_s)
        trainers = {number for number in living if sim.peers[number].trains}
        while sim.committed(living[0]) <= winner.round or counted_peers(sim, living[0]) != trainers:  # noqa: ASYNC110
            await asyncio.sleep(every_s)
    await sim.finish()
    assert not sim.errors or all("no longer admits" in str(error) for error in sim.errors)
    last = min(map(sim.committed, living))
    assert len({sim.decided(number, last).digest for number in living}) == 1
    assert sim.decided(living[0], winner.round + 1).value.previous.hex() == winner.record
