"""A plain bootstrap node keeps the verified records of the best chain that it has seen."""

from benchmarks.memory_network import run_virtual
from bootstrap.node import adopt_records
from swarm.chain.run import Run
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.simulated.swarm_helpers import finish_and_check, round_context, run_more_rounds, start_timed_run


def test_node_follows_a_peer_and_switches_to_the_winning_chain() -> None:
    async def main() -> None:
        lost = await start_timed_run(1, rounds=2)
        run = Run(lost.charter)
        store = MemoryStore()
        chain = StoredChain(run, store)
        await adopt_records(chain, round_context(lost, 1).peer.caller, lost.peers[0].id)
        first = store.load_record(1)
        assert first is not None
        await finish_and_check(lost)

        won = await start_timed_run(2)
        for _ in range(2):
            await run_more_rounds(won, 2)
            head = won.committed(0)
            await adopt_records(chain, round_context(won, 1).peer.caller, won.peers[0].id)
            assert chain.position.round >= head
            assert chain.position.digest == won.decided(0, chain.position.round).digest
        assert store.load_record(1) != first
        assert StoredChain(run, store).position == chain.position
        await finish_and_check(won)

    run_virtual(main())
