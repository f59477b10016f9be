"""Tests that a faulty leader cannot make a peer sit out later rounds, and that a peer which works stops sitting out."""

import asyncio
from typing import Any

from swarm.chain import voter_set
from swarm.chain.committee import useful_contributors
from swarm.chain.records import Decided
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce import owner
from swarm.reduce.owner import Owner
from swarm.round.attempts import lead
from tests.simulated.faulty.forgeries import is_faulty_owner
from tests.simulated.faulty.scenario import PLAIN, THREE_MEMBERS, Scenario, running_scenario
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context


def counted_peers(record: Decided) -> set[PeerId]:
    return useful_contributors(record.roster, record.value.contributors)


def lead_first_in(scenario: Scenario, rounds: range) -> None:
    """Let the faulty peer lead the first attempt of these rounds, and the last turn of later ones."""

    def is_due(_voters: Any, _run_id: str, round_number: int, *_: Any) -> bool:
        return round_number >= rounds.start

    def reorder(honest: Any, voters: Any, run_id: str, round_number: int, *rest: Any) -> tuple[PeerId, ...]:
        others = [peer for peer in honest(voters, run_id, round_number, *rest) if peer != scenario.faulty_id]
        return (scenario.faulty_id, *others) if round_number in rounds else (*others, scenario.faulty_id)

    scenario.override(voter_set, "_leader_order", is_due, reorder)


def deny_arrival(scenario: Scenario, victim: PeerId) -> None:
    """Let the faulty leader take all chunks, and sign empty results which say that the victim's update is missing."""
    old_statements: dict[PeerId, wire.Sealed] = {}

    def is_led_by_faulty(ballot: wire.Ballot) -> bool:
        return ballot.leader == scenario.faulty_id and ballot.attempt == 1

    def refuse_others(honest: Any, *arguments: Any) -> Any:
        *before, _refused, address_groups = arguments
        return honest(*before, tuple(old_statements[peer] for peer in sorted(old_statements)), address_groups)

    def sign(honest: Any, signer: Owner, mean: Any, derivation: Any, updates: Any, arrived: bytes = b"") -> Any:
        roster = signer._attempt.roster
        if not is_faulty_owner(scenario, signer):
            signed = honest(signer, mean, derivation, updates, arrived)
            old_statements.setdefault(signed.made.author, signed.made)
            return signed
        if arrived:
            arrived = roster.bitmap(index for index in roster.contributors(arrived) if roster.peers[index] != victim)
        return honest(signer, mean, derivation, updates, arrived)

    async def linger(honest: Any, *arguments: Any) -> None:
        await honest(*arguments)
        await asyncio.sleep(1.0)  # giving up at once would keep the results from the followers

    scenario.override(lead, "reduce", scenario.is_faulty, linger)
    scenario.override(lead, "build_roster", lambda *arguments: is_led_by_faulty(arguments[3]), refuse_others)
    scenario.override(owner, "lacks_weight", lambda _run, roster, _: is_led_by_faulty(roster.ballot), lambda *_: True)
    scenario.override(Owner, "_sign", lambda *_: True, sign)


@in_virtual_time
async def test_a_faulty_leader_cannot_keep_an_update_out_of_other_leaders_rounds() -> None:
    async with running_scenario(PLAIN) as scenario:
        victim = id_of(0)
        faulty_rounds = range(scenario.first_round + 1, scenario.first_round + 3)
        lead_first_in(scenario, faulty_rounds)
        deny_arrival(scenario, victim)
        await scenario.sim.until_round(faulty_rounds.stop)
        is_counted = [victim in counted_peers(record) for record in scenario.records()]

    assert is_counted[:4] == [True, False, False, True]


@in_virtual_time
async def test_a_peer_stops_sitting_out_once_a_record_has_counted_its_update() -> None:
    """A mean needs two members, so a round's first attempts fail while one of three is gone and another sits out."""
    async with running_scenario(THREE_MEMBERS) as scenario:
        sim = scenario.sim
        first_round = scenario.first_round + 1
        for number in sim.peers:
            backoff = round_context(sim, number).means.backoff
            for failed_round in (first_round - 3, first_round - 2, first_round):
                backoff.note_undelivered(failed_round, {scenario.faulty_id}, "a leader", faults=0)
        await sim.until_round(first_round - 1)
        sim.kill(scenario.honest[1])
        await sim.until_round(first_round + 1)
        first, second = (sim.decided(0, round_number) for round_number in (first_round, first_round + 1))

    assert scenario.faulty_id in counted_peers(first)
    assert scenario.faulty_id in counted_peers(second)
    assert first.roster.ballot.attempt > 1
    assert second.roster.ballot.attempt == 1
