"""Tests that a faulty member cannot evade the checks or stall the run by what it leaves out, or by having many peers.

Each test corrupts one of four members (see `scenario.py`). An override receives the honest function first.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from swarm.chain import records
from swarm.chain.roster import Roster
from swarm.chain.voting import lies
from swarm.net import wire
from swarm.reduce.reduction import Reduction
from swarm.round import service
from swarm.round.attempts import lead
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.attempts.lead import Leader
from swarm.round.checking.verification import Verifier
from swarm.round.context import Context
from tests.charters import CHUNK_ELEMENTS, founded_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.faulty.scenario import (
    MEMBERS,
    PLAIN,
    THREE_AND_A_WITNESS,
    UPDATE_RMS,
    Layout,
    running_scenario,
)
from tests.simulated.swarm_helpers import (
    id_of,
    in_virtual_time,
    number_of,
    refusal_reasons,
    round_context,
    run_more_rounds,
    voting_peers,
    wait_until,
)
from tests.simulation import Simulation


@pytest.mark.parametrize("layout", [PLAIN, THREE_AND_A_WITNESS], ids=["four members", "with a witness"])
@in_virtual_time
async def test_a_leader_cannot_evade_the_checks_by_sending_its_roster_to_nobody(layout: Layout) -> None:
    """It also leaves out one member, which might otherwise endorse the value without having to check it."""
    async with running_scenario(layout, leads=True) as scenario:
        hidden_rosters: set[bytes] = set()

        def leave_one_out(honest: Any, ctx: Context, followers: list[FollowerConnection]) -> list[FollowerConnection]:
            return honest(ctx, followers)[1:]

        def hide_roster(_honest: Any, _leader: Leader, roster: Roster, _signed: wire.Sealed) -> None:
            hidden_rosters.add(roster.digest)

        async def sign_invented_results(_honest: Any, ctx: Context, reduction: Reduction) -> None:
            inspector = reduction._attempt.inspector
            assert inspector is not None
            for chunk, direction_n in enumerate(scenario.direction_N.reshape(-1, CHUNK_ELEMENTS)):
                data = ctx.run.result_codec.encode(-0.5 * UPDATE_RMS * direction_n)
                result = wire.ChunkResult(chunk, reduction.roster.update_bitmap, memoryview(bytes(data)))
                reduction.results.adopt(inspector.sign(result, bytes(32)))

        scenario.override(lead, "choose_followers", scenario.is_faulty, leave_one_out)
        scenario.override_leader("_send_roster", hide_roster)
        scenario.override(lead, "reduce", scenario.is_faulty, sign_invented_results)
        outcome = await scenario.observe(rounds=3)
        committed_rosters = {decided.roster.digest for decided in scenario.records()}

    assert hidden_rosters
    assert hidden_rosters.isdisjoint(committed_rosters)
    outcome.assert_unharmed()


@in_virtual_time
async def test_a_leader_cannot_deny_a_member_the_credit_for_its_update() -> None:
    async with running_scenario(PLAIN, leads=True) as scenario:

        async def leave_out_a_contributor(honest: Any, leader: Leader, roster: Roster, empty: records.Value) -> Any:
            candidate = await honest(leader, roster, empty)
            victim = roster.index[id_of(scenario.honest[0])]
            others = roster.bitmap(index for index in range(MEMBERS) if index != victim)
            contributors = (others,) * scenario.layout.chunks
            service = leader._check_contributors(roster, contributors)
            ctx = leader._ctx
            step = ctx.replica.step_for(ctx.run, roster, contributors)
            value = msgspec.structs.replace(candidate.value, contributors=contributors, service=service, step=step)
            encoded = records.pack_value(value)
            return replace(candidate, value=value, encoded=encoded, digest=records.value_digest(encoded))

        scenario.override_leader("_average_updates", leave_out_a_contributor)
        outcome = await scenario.observe(rounds=3)
        leaders = {decided.roster.ballot.leader for decided in scenario.records()}
        reasons = refusal_reasons(scenario.sim, scenario.honest)

    assert any("other contributors than the result" in reason for reason in reasons)
    assert id_of(scenario.faulty) not in leaders
    outcome.assert_unharmed()


@in_virtual_time
async def test_an_owner_is_not_suspected_if_its_result_arrives_during_the_verification() -> None:
    async with running_scenario(PLAIN) as scenario:
        late_results: list[int] = []

        def miss_one_result(honest: Any, verifier: Verifier, value: records.Value, roster: Roster) -> Any:
            statements = honest(verifier, value, roster)
            if roster.ballot.leader != scenario.faulty_ctx.me:
                late_results.append(statements.popitem()[0])
            return statements

        def is_slow(verifier: Verifier, *_: object) -> bool:
            return verifier is scenario.faulty_ctx.verifier

        scenario.override(Verifier, "_own_statements", is_slow, miss_one_result)
        await scenario.observe(rounds=2)

        assert late_results
        assert not scenario.faulty_ctx.means.suspects._withheld


async def start_members(trainers: range = range(MEMBERS)) -> Simulation:
    """Start one peer for each of four members, and run one round."""
    charter = founded_charter("plain")
    if len(trainers) == 1:
        charter = change_charter(charter, weights={"cap_percent": 100})
    sim = Simulation(shrink_charter(charter, chunks=MEMBERS), seed=1)
    for number in range(MEMBERS):
        await sim.start(number, trains=number in trainers)
    await sim.until_round(1)
    return sim


@in_virtual_time
async def test_voters_without_updates_give_up_on_a_leader_that_never_calls_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = await start_members(trainers=range(1))
    faulty = 1
    faulty_ctx = round_context(sim, faulty)
    stalled_rounds: list[int] = []
    honest_form = Leader.form

    async def form(leader: Leader) -> None:
        if leader._ctx is faulty_ctx:
            stalled_rounds.append(faulty_ctx.round)
            await asyncio.Event().wait()
        await honest_form(leader)

    monkeypatch.setattr(Leader, "form", form)
    await wait_until(lambda: stalled_rounds, within_s=300)

    await sim.until_round(stalled_rounds[0], 0, 2, 3, within_s=900)

    assert sim.decided(0, stalled_rounds[0]).roster.ballot.leader != id_of(faulty)
    await sim.finish()


@in_virtual_time
async def test_a_member_with_many_peers_leads_no_more_attempts_than_the_others() -> None:
    sim = await start_members()
    siblings = [MEMBERS * multiple for multiple in range(1, 4)]  # all of them belong to the member of peer 0
    for number in siblings:
        await sim.start(number)
    await wait_until(lambda: voting_peers(sim, 1) >= set(siblings))

    ctx = round_context(sim, 1)
    leaders = [number_of(sim, ctx.ballot(attempt).leader) for attempt in range(1, 10 * MEMBERS + 1)]

    assert Counter(leader % MEMBERS for leader in leaders) == dict.fromkeys(range(MEMBERS), 10)
    assert len(set(leaders)) > MEMBERS, "the peers of a member take turns too"
    await sim.finish()


@in_virtual_time
async def test_a_member_cannot_fill_the_roster_with_its_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    max_peers = 2
    for module in (lies, service):
        monkeypatch.setattr(module, "MAX_PEERS_PER_MEMBER", max_peers)
    sim = await start_members()
    for multiple in range(1, 4):
        await sim.start(MEMBERS * multiple)

    await run_more_rounds(sim, 4, 1, 2, 3)

    last_roster = sim.decided(1, sim.committed(1)).roster
    assert max(Counter(participant.member for participant in last_roster.participants).values()) == max_peers
    await sim.finish()


@in_virtual_time
async def test_members_that_leave_keep_their_votes_if_the_rest_would_need_a_dead_member() -> None:
    sim = await start_members()
    dead, staying, *leaving = range(MEMBERS)
    sim.kill(dead)
    await run_more_rounds(sim, 2, staying)

    await asyncio.gather(*(say_goodbye(sim, number) for number in leaving))
    for number in leaving:
        await sim.start(number)
    await run_more_rounds(sim, 3, staying)

    assert voting_peers(sim, staying) == set(range(MEMBERS))
    await sim.finish()
