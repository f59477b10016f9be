"""A bootstrap node without a model keeps the verified commit records of the best chain that it has seen."""

from bootstrap.node import adopt_records
from swarm.chain.run import Run
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.async_tests import in_virtual_time
from tests.simulated.swarm_helpers import finish_and_check, round_context, run_more_rounds, start_timed_run
from tests.simulation import Simulation


async def adopt_records_of_first_peer(chain: StoredChain, swarm: Simulation) -> None:
    """Fetch records from the swarm's first peer. The second peer's caller stands in for the bootstrap node's."""
    caller = round_context(swarm, 1).peer.caller
    await adopt_records(chain, caller, swarm.peers[0].id)


@in_virtual_time
async def test_node_follows_a_peer_and_switches_to_the_winning_chain() -> None:
    # Two swarms under the same charter commit different chains. The node first sees only the short one.
    losing_swarm = await start_timed_run(1, rounds=2)
    run = Run(losing_swarm.charter)
    store = MemoryStore()
    chain = StoredChain(run, store)
    await adopt_records_of_first_peer(chain, losing_swarm)
    losing_first_record = store.load_record(1)
    assert losing_first_record is not None
    await finish_and_check(losing_swarm)

    # It switches to the other chain at its first request, and keeps following it at the second.
    winning_swarm = await start_timed_run(2)
    for _ in range(2):
        await run_more_rounds(winning_swarm, 2)
        head_round = winning_swarm.committed(0)
        await adopt_records_of_first_peer(chain, winning_swarm)
        assert chain.position.round >= head_round
        assert chain.position.digest == winning_swarm.decided(0, chain.position.round).digest

    assert store.load_record(1) != losing_first_record
    reloaded_chain = StoredChain(run, store)
    assert reloaded_chain.position == chain.position
    await finish_and_check(winning_swarm)
