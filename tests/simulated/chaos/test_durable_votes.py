"""Two rules that keep Paxos safe across crashes: a ballot is led only once, and results are saved before the vote."""

import asyncio
from typing import Any

import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.records import value_digest
from swarm.net import wire
from swarm.round.acceptor import Acceptor
from swarm.round.lead import Leader
from tests.simulated.swarm_helpers import round_context
from tests.simulation import Simulation, make_charter

PEERS = 3


async def start_swarm() -> Simulation:
    sim = Simulation(make_charter(PEERS), seed=1)
    for number in range(PEERS):
        await sim.start(number)
    return sim


def test_leader_that_restarts_before_its_vote_does_not_lead_the_same_ballot_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    formed: list[tuple[int, wire.Ballot]] = []
    real_reduce = Leader.reduce

    async def main() -> None:
        has_formed = asyncio.Event()

        async def reduce(leader: Leader) -> None:
            formed.append((leader._ctx.round, leader._ballot))
            if not has_formed.is_set():
                has_formed.set()
                await asyncio.Event().wait()  # the first leader crashes here
            await real_reduce(leader)

        monkeypatch.setattr(Leader, "reduce", reduce)
        sim = await start_swarm()
        await has_formed.wait()

        # All peers crash, so that the followers return with a promise of the same ballot, and none has moved on.
        for number in range(PEERS):
            sim.kill(number)
        for number in range(PEERS):
            await sim.start(number)
        await sim.until_round(2)
        await sim.finish()

    run_virtual(main())
    assert len(formed) > 2
    assert len(set(formed)) == len(formed)


def test_results_are_on_disk_before_the_vote_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    had_results: list[bool] = []
    real_accept = Acceptor.accept

    async def main() -> None:
        sim = await start_swarm()

        async def accept(acceptor: Acceptor, round_number: int, ballot: wire.Ballot, value: bytes) -> Any:
            (voter,) = (number for number in range(PEERS) if round_context(sim, number).replica.acceptor is acceptor)
            had_results.append(value_digest(value) in sim.peers[voter].disk.results)
            return await real_accept(acceptor, round_number, ballot, value)

        await sim.until_round(1)
        monkeypatch.setattr(Acceptor, "accept", accept)
        await sim.until_round(3)
        await sim.finish()
        assert len(sim.peers[0].events_of(events.RoundCommitted)) >= 3

    run_virtual(main())
    assert len(had_results) >= PEERS
    assert all(had_results)
