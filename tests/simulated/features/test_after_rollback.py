"""Tests that visitors are shown neither the rounds that a rollback has given up, nor an alarm about the new ones."""

from swarm import events
from swarm.node.reporting.observer_service import PeerStatus
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.charters import consortium_charter
from tests.simulated.features.commands import run_rollback
from tests.simulated.steering import make_caller
from tests.simulated.swarm_helpers import id_of, in_virtual_time, start_swarm, wait_until
from tests.simulation import Simulation, peer_identity

TRAINED_ROUNDS = 6


async def start_run() -> Simulation:
    sim = await start_swarm(consortium_charter(2, elements=600), until_round=1)
    sim.peers[0].store.keeps_initial_state = True
    await sim.until_round(TRAINED_ROUNDS)
    return sim


@in_virtual_time
async def test_visitor_with_abandoned_records_blames_no_peer() -> None:
    sim = await start_run()
    cache = MemoryStore()
    caller = make_caller(sim, 90)
    lines: list[str] = []

    async def visit() -> StoredChain:
        chain = VisitorChain(sim.run_info, caller, lines.append, cache)
        await chain.query_peers([id_of(0)])
        await chain.update()
        return chain.stored

    cached_round = (await visit()).position.round
    await run_rollback(sim, to_round=0)
    await sim.until_round(cached_round + 2, 0)

    assert (await visit()).position.voter_set.term > 0
    assert not [line for line in lines if "gave records" in line]
    await sim.finish()


@in_virtual_time
async def test_peer_publishes_no_figures_of_abandoned_rounds() -> None:
    sim = await start_run()
    await run_rollback(sim, to_round=0)
    await wait_until(lambda: sim.peers[0].events_of(events.ChainSwitched))
    status = PeerStatus(sim.run_info, peer_identity(0))

    def published_rounds() -> list[int]:
        return [figures.round for figures in status._recent_rounds(sim.peers[0].engine.ctx.peer.gate)]

    for event in sim.peers[0].event_log:
        if isinstance(event, events.ChainSwitched):
            assert TRAINED_ROUNDS in published_rounds()
            status.see(1.0, event)
            break
        status.see(1.0, event)

    assert published_rounds() == []
    await sim.finish()
