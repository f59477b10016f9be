"""Tests two rules that keep Paxos safe across crashes: a ballot is led only once, and results are saved before a vote.

A *ballot* names one attempt at a round and its leader. The *results* are the round's means, which a voter must be able
to serve to others once it has voted for them.
"""

import asyncio
from typing import Any

import pytest

from swarm import events
from swarm.chain.records import value_digest
from swarm.net import wire
from swarm.round.attempts.lead import Leader
from swarm.round.votes.acceptor import Acceptor
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import in_virtual_time, round_context, start_peers, start_swarm

PEERS = 3


@in_virtual_time
async def test_leader_that_restarts_before_its_vote_does_not_lead_the_same_ballot_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    led_ballots: list[tuple[int, wire.Ballot]] = []
    has_formed_roster = asyncio.Event()
    real_reduce = Leader.reduce

    async def reduce(leader: Leader) -> None:
        led_ballots.append((leader._ctx.round, leader._ballot))
        if not has_formed_roster.is_set():
            has_formed_roster.set()
            await asyncio.Event().wait()  # the first leader stays here until it is killed
        await real_reduce(leader)

    monkeypatch.setattr(Leader, "reduce", reduce)
    sim = await start_swarm(consortium_charter(PEERS), seed=1)
    await has_formed_roster.wait()

    # All peers crash, so that the followers return with a promise of the same ballot, and none has moved on.
    for number in range(PEERS):
        sim.kill(number)
    await start_peers(sim, range(PEERS))
    await sim.until_round(2)
    await sim.finish()

    assert len(led_ballots) > 2, "the crashed attempt, and one for each round"
    assert len(set(led_ballots)) == len(led_ballots)


@in_virtual_time
async def test_results_are_on_disk_before_the_vote_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_swarm(consortium_charter(PEERS), seed=1, until_round=1)
    had_results: list[bool] = []
    real_accept = Acceptor.accept

    async def accept(acceptor: Acceptor, round_number: int, ballot: wire.Ballot, value: bytes, *rest: Any) -> Any:
        (voter,) = (number for number in range(PEERS) if round_context(sim, number).replica.acceptor is acceptor)
        had_results.append(value_digest(value) in sim.peers[voter].disk.results)
        return await real_accept(acceptor, round_number, ballot, value, *rest)

    monkeypatch.setattr(Acceptor, "accept", accept)

    await sim.until_round(3)
    await sim.finish()

    assert len(sim.peers[0].events_of(events.RoundCommitted)) >= 3
    assert len(had_results) >= PEERS
    assert all(had_results)
