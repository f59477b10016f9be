"""Tests that false claims about tokens and links gain a peer a capped share of a running swarm, and nothing else.

Each test corrupts one peer of a "plain", "secure" or "open" swarm (see `scenario.py`), and asserts that its claim is in
the committed rosters.
"""

from dataclasses import replace
from fractions import Fraction
from typing import Any

import pytest

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.token_limit import MAX_TIMES_PLANNED
from swarm.storage.tokens import TokensOnRecord, limit_claims
from tests.charters import CHUNKS, founded_charter
from tests.governing import change_charter, make_amendment
from tests.simulated.faulty import scenario as scenarios
from tests.simulated.faulty.scenario import OPEN, PLAIN, Layout, Scenario, running_scenario
from tests.simulated.swarm_helpers import in_virtual_time, round_context, run_more_rounds, wait_until
from tests.simulation import MEMBER_KEYS

HOME_BPS = 20 * 10**6
CLAIMED_BPS = 10**9
ABSURD_TOKENS = 10**12


def claim_absurd_tokens(scenario: Scenario) -> None:
    scenario.spoil_update = lambda update: replace(update, tokens=ABSURD_TOKENS)


def last_record(scenario: Scenario) -> Decided:
    """Return the newest record with updates."""
    return [record for record in scenario.records() if not record.value.keeps_base][-1]


def recorded_tokens(scenario: Scenario, record: Decided) -> int:
    """Return the run's tokens up to a record, as a newcomer counts them."""
    counter = TokensOnRecord(scenario.sim.charter, scenario.sim.peers[0].store.load_record)
    return counter.at(record.value.round, record.digest)


async def amend(scenario: Scenario, **tables: Any) -> None:
    """Amend the charter with the signatures of all members, and wait until that is in force."""
    ctx = round_context(scenario.sim, 0)
    epoch = ctx.head.rules.epoch
    signers = MEMBER_KEYS[: len(scenario.sim.charter.members)]
    await ctx.replica.store.save_document(f"{epoch}.json", make_amendment(ctx.run.rules, signers, **tables))
    await wait_until(lambda: ctx.head.rules.epoch > epoch)


@pytest.mark.parametrize("layout", [Layout(), Layout("secure"), OPEN], ids=["plain", "secure", "open"])
@in_virtual_time
async def test_a_claimed_link_gains_at_most_half_of_the_chunks_even_if_all_others_are_slow(layout: Layout) -> None:
    async with running_scenario(layout) as scenario:
        for number, peer in scenario.sim.peers.items():
            rate_bps = CLAIMED_BPS if number == scenario.faulty else HOME_BPS
            scenario.sim.network.declare_rates(peer.id, rate_bps, rate_bps)
        outcome = await scenario.observe(rounds=3)

        ctx = round_context(scenario.sim, 0)
        roster = last_record(scenario).roster
        plan = ctx.aggregator.make_plan(ctx.run, roster)

    index = roster.index[scenario.faulty_ctx.me]
    assert roster.participants[index].up_bps == CLAIMED_BPS
    assert CHUNKS // 4 < len(plan.owned(index)) <= CHUNKS // 2
    outcome.assert_unharmed()


@in_virtual_time
async def test_a_token_claim_gains_a_third_of_the_weight_while_another_member_is_absent() -> None:
    async with running_scenario(PLAIN) as scenario:
        claim_absurd_tokens(scenario)
        scenario.sim.kill(scenario.honest.pop())
        outcome = await scenario.observe()
        roster = last_record(scenario).roster

    index = roster.index[scenario.faulty_ctx.me]
    assert len(roster.participants) == 3
    assert roster.participants[index].tokens >= ABSURD_TOKENS
    assert Fraction(roster.weights[index], sum(roster.weights)) == Fraction(34, 100)
    outcome.assert_unharmed()


@in_virtual_time
async def test_an_amendment_limits_later_rounds_and_leaves_the_count_of_earlier_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unbounded = change_charter(founded_charter("plain"), weights={"bounded_claims": False, "round_tokens": 0})
    monkeypatch.setattr(scenarios, "founded_charter", lambda *_, **__: unbounded)

    async with running_scenario(PLAIN) as scenario:
        sim = scenario.sim
        honest_round_tokens = sum(sim.decided(0, 1).roster.claimed_tokens())
        claim_absurd_tokens(scenario)
        await run_more_rounds(sim, 2, 0)
        earlier = last_record(scenario)
        earlier_tokens = recorded_tokens(scenario, earlier)

        await amend(scenario, weights={"bounded_claims": True, "round_tokens": honest_round_tokens})
        await run_more_rounds(sim, 5, 0)
        latest = last_record(scenario)
        latest_tokens = recorded_tokens(scenario, latest)
        round_tokens = latest_tokens - recorded_tokens(scenario, sim.decided(0, latest.value.round - 1))

        assert sum(limit_claims(sim.charter, earlier.roster.claimed_tokens())) > round_tokens
        assert recorded_tokens(scenario, earlier) == earlier_tokens
        assert max(latest.roster.claimed_tokens()) >= ABSURD_TOKENS
        assert round_tokens == MAX_TIMES_PLANNED * honest_round_tokens
        assert latest.value.step is not None
        assert latest.value.step.tokens == latest_tokens, "the outer momentum fades at the pace of the learning rate"


@in_virtual_time
async def test_the_founder_of_a_swarm_that_outruns_its_plan_is_told_and_can_raise_it() -> None:
    async with running_scenario(Layout("open", open_peers=3)) as scenario:
        sim = scenario.sim
        server = sim.peers[0]
        assert not server.events_of(events.TokensLimited)

        await amend(scenario, weights={"round_tokens": 1000})
        await run_more_rounds(sim, 5, 0)
        (alarm,) = server.events_of(events.TokensLimited)
        assert alarm.counted_tokens == MAX_TIMES_PLANNED * 1000
        assert not sim.peers[1].events_of(events.TokensLimited), "a volunteer could do nothing about it"

        await amend(scenario, weights={"round_tokens": alarm.claimed_tokens})
        await run_more_rounds(sim, 1, 0)
        latest = last_record(scenario)
        tokens_before = recorded_tokens(scenario, sim.decided(0, latest.value.round - 1))
        assert recorded_tokens(scenario, latest) - tokens_before == sum(latest.roster.claimed_tokens())
