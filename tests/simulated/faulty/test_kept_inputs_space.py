"""A server that receives many updates keeps only a few in memory for the voters, and frees them after the round."""

import asyncio
from pathlib import Path
from typing import NoReturn

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.errors import StateError
from swarm.round.timing.deadlines import Phase, scaled_deadlines
from swarm.storage import input_space
from swarm.storage.chunk_stores import ChunkStores, Kind
from swarm.storage.placement import IN_FILES
from swarm.vector.chunk_store import ChunkStore
from tests.charters import CHUNKS
from tests.simulated.faulty.scenario import OPEN_RUN_PEERS, SERVER, Layout, Scenario
from tests.simulated.swarm_helpers import round_context

TRAINERS = OPEN_RUN_PEERS - 1


async def start_server_of_all_chunks(patch: pytest.MonkeyPatch) -> Scenario:
    """Commit two rounds of an open run whose only dialable peer is the server, which has memory for one update."""
    patch.setattr(input_space, "_MEMORY_BYTES", 0)
    scenario = Scenario(Layout("open"), patch)
    for number in range(OPEN_RUN_PEERS):
        await scenario.sim.start(number, trains=number != SERVER, dialable=number == SERVER)
    await scenario.sim.until_round(2)
    return scenario


def server_store(scenario: Scenario, kind: Kind) -> ChunkStore:
    context = round_context(scenario.sim, SERVER)
    return context.replica.store.chunks.of(kind, context.run.whole.max_chunk_bytes)


def test_inputs_beyond_the_memory_go_to_a_file_until_no_voter_can_ask(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        scenario = await start_server_of_all_chunks(monkeypatch)
        sim = scenario.sim
        in_memory = server_store(scenario, "inputs")
        in_file = server_store(scenario, "spilled inputs")
        assert in_file.slots.is_on_disk
        assert in_memory.used_slots == CHUNKS
        assert in_file.used_slots >= (TRAINERS - 1) * CHUNKS

        # The inputs in the file are intact, or the server would have made other means than the updates have.
        assert not any(peer.events_of(events.OwnerRefused) for peer in sim.peers.values())

        for number in range(1, OPEN_RUN_PEERS):
            sim.kill(number)
        limit_s = scaled_deadlines(sim.run_info, Phase.VOTE).ceiling_s
        await asyncio.sleep(limit_s)
        assert in_file.used_slots > 0

        await asyncio.sleep(2 * limit_s)
        for store in (in_memory, in_file):
            assert store.used_slots == 0
            assert store.spare_slots == 0
        await sim.finish()

    run_virtual(main())


def test_inputs_that_a_full_disk_refuses_do_not_pile_up_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> NoReturn:
        raise StateError("no space left")

    async def main() -> None:
        monkeypatch.setattr(ChunkStores, "copy_input", refuse)
        scenario = await start_server_of_all_chunks(monkeypatch)
        context = round_context(scenario.sim, SERVER)
        assert context.verifier.attempt is not None

        means = context.verifier.attempt.kept._means.values()
        kept_bytes = sum(len(data) for inputs in means for data in inputs.data.values())
        assert kept_bytes <= 2 * context.run.part_bytes_total
        assert len(scenario.sim.peers[SERVER].events_of(events.RoundCommitted)[-1].contributors) == TRAINERS
        await scenario.sim.finish()

    run_virtual(main())


def test_spare_memory_holds_inputs_even_if_the_state_is_in_files(tmp_path: Path) -> None:
    stores = ChunkStores(IN_FILES, tmp_path, spare_bytes=200)

    copies = [stores.copy_input(bytes([number]) * 100, 100, memory_bytes=10**6) for number in range(5)]

    assert [bytes(copy) for copy in copies] == [bytes([number]) * 100 for number in range(5)]
    assert stores.of("inputs", 100).used_slots == 2
    assert stores.of("spilled inputs", 100).used_slots == 3
