"""Tests that a faulty sender harms a round by no more than its share of the weight, and cannot stop the run.

Each test corrupts one peer of a "plain", "secure" or "open" swarm (see `scenario.py`), and measures the rounds'
*progress*, which is about 1 if all peers are honest. An override receives the honest function first.
"""

from dataclasses import replace
from typing import Any

import pytest

from swarm import events
from swarm.chain.roster import Roster
from swarm.reduce import exchange
from swarm.reduce.owner import Owner
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.round.attempts import follow
from swarm.round.context import Context
from tests.long import LAB
from tests.simulated.faulty.forgeries import is_faulty_owner, shift_masked_codes
from tests.simulated.faulty.scenario import (
    EACH_KIND,
    MIN_ROUNDS,
    OPEN,
    PLAIN,
    SECURE,
    THREE_MEMBERS,
    Layout,
    Scenario,
    running_scenario,
)
from tests.simulated.swarm_helpers import contributors_by_chunk, in_virtual_time, swarm_events

WARM_SECURE = replace(SECURE, honest_rounds=3)
"""The range of a sum's codes has adapted to the honest updates."""
LAYOUTS = {"plain": replace(PLAIN, honest_rounds=3), "secure": WARM_SECURE, "open": replace(OPEN, open_peers=9)}
"""An open run needs many volunteers, so that one volunteer's share is much smaller than a member's."""


def withhold_parts(scenario: Scenario) -> None:
    """Let the faulty peer join with an update, and then send none of its parts."""

    def is_faulty(attempt: Any, *_: Any) -> bool:
        return attempt.roster.peers[attempt.index] == scenario.faulty_id

    scenario.override(exchange, "_send_parts", is_faulty, send_nothing)


def withhold_self_mask(scenario: Scenario) -> None:
    """Let the faulty peer send its masked parts and sign the list, and then keep the mask that opens the sum."""

    def is_faulty(driver: SecureSumDriver) -> bool:
        return driver.roster.peers[driver.index] == scenario.faulty_id

    scenario.override(SecureSumDriver, "_reveal", is_faulty, send_nothing)


async def send_nothing(*_: Any) -> None:
    return None


@pytest.mark.parametrize(
    ("kind", "norm", "claim_factor"),
    [
        # The update is twice as long as an honest one.
        pytest.param("plain", 2.0, 1, marks=LAB),
        ("secure", 2.0, 1),
        pytest.param("open", 2.0, 1, marks=LAB),
        # It is eight times as long, and claims sixteen times the tokens to justify that.
        ("plain", 8.0, 16),
        ("open", 8.0, 16),
    ],
)
@in_virtual_time
async def test_an_opposed_update_costs_at_most_its_share(kind: str, norm: float, claim_factor: int) -> None:
    async with running_scenario(LAYOUTS[kind]) as scenario:
        scenario.oppose_updates(norm, claim_factor)
        outcome = await scenario.observe()
        roster = scenario.records()[-1].roster

    scenario.require_struck("update")
    assert outcome.min_progress < 0.6, "its updates have counted"
    claimed_tokens = roster.participants[roster.index[scenario.faulty_ctx.me]].tokens
    assert claimed_tokens >= claim_factor * min(roster.claimed_tokens())
    # In a plain run, a member's claim may raise its weight up to the charter's cap.
    gains_weight = kind == "plain" and claim_factor > 1
    share = float(scenario.sim.charter.weights.cap) if gains_weight else None
    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed(share))


@in_virtual_time
async def test_a_long_opposed_update_under_a_mask_costs_at_most_its_share() -> None:
    """It is eight times as long as an honest one, and claims sixteen times the tokens. Only held-out text shows it."""
    async with running_scenario(WARM_SECURE) as scenario:
        scenario.score_on_held_out_text()
        scenario.oppose_updates(8.0, 16)
        outcome = await scenario.observe()

    scenario.require_struck("update")
    first_record = scenario.records()[0]
    faulty_index = first_record.roster.index[scenario.faulty_id]
    assert faulty_index in first_record.averaged
    assert first_record.roster.participants[faulty_index].tokens >= 16 * min(first_record.roster.claimed_tokens())
    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed())


@pytest.mark.parametrize("offset", [117, 20], ids=["any mask", "within the range of a sum"])
@in_virtual_time
async def test_a_wrong_mask_costs_at_most_its_share(offset: int) -> None:
    async with running_scenario(WARM_SECURE) as scenario:
        scenario.score_on_held_out_text()
        shift_masked_codes(scenario, offset)
        outcome = await scenario.observe(limit_s=120)

    scenario.require_struck("masked")
    assert outcome.growth < 2.1
    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed())


@in_virtual_time
async def test_a_wrong_mask_cannot_inflate_the_mean_even_if_nobody_scores_it() -> None:
    """Each mean widens the range of the next sum, in which the same shift then goes further."""
    async with running_scenario(WARM_SECURE) as scenario:
        shift_masked_codes(scenario, 20)
        outcome = await scenario.observe(rounds=8)

    assert any("times as long as this peer's update" in reason for reason in scenario.abort_reasons())
    assert outcome.rounds >= 8
    assert outcome.growth < 3, "twice an update, which includes the rounding errors of the widened range"
    assert not outcome.false_accusations


@pytest.mark.parametrize("fault", ["wrong mask", "no self-mask"])
@in_virtual_time
async def test_three_quarters_of_the_sums_commit_although_one_of_five_members_always_spoils(fault: str) -> None:
    rounds = 16
    async with running_scenario(Layout("secure", ("DE",) * 5, chunks=5)) as scenario:
        if fault == "wrong mask":
            shift_masked_codes(scenario, 117)
        else:
            withhold_self_mask(scenario)
        outcome = await scenario.observe(rounds=rounds, limit_s=400)

    outcome.assert_unharmed()
    assert outcome.rounds >= rounds
    assert 0 < scenario.failed_sums() <= (outcome.rounds + scenario.failed_sums()) / 4
    notes = swarm_events(scenario.sim, events.Note, scenario.honest)
    assert any("left out in turn" in note.text for note in notes)


@pytest.mark.parametrize("layout", EACH_KIND)
@in_virtual_time
async def test_a_member_that_drops_out_of_every_attempt_does_not_stop_the_run(layout: Layout) -> None:
    """It joins with an update, and then does not send it, or in a secure sum withholds the mask that opens the sum."""
    async with running_scenario(layout) as scenario:
        if layout.kind == "secure":
            withhold_self_mask(scenario)
        else:
            withhold_parts(scenario)
        outcome = await scenario.observe(limit_s=120)

    scenario.require_struck("_reveal" if layout.kind == "secure" else "_send_parts")
    outcome.assert_unharmed()
    first_record = scenario.records()[0]
    assert first_record.roster.is_contributor(scenario.faulty_id)
    assert any(scenario.faulty_id not in contributors for contributors in contributors_by_chunk(first_record))


@in_virtual_time
async def test_a_member_with_half_of_the_weight_that_never_delivers_is_left_out_of_the_next_attempts() -> None:
    """A mean needs more than half of the weight, so no roster with this member's update can have one."""
    async with running_scenario(THREE_MEMBERS) as scenario:
        rosters: list[Roster] = []

        def note_roster(honest: Any, ctx: Context, roster: Roster, *rest: Any, **keywords: Any) -> Any:
            rosters.append(roster)
            return honest(ctx, roster, *rest, **keywords)

        def leave_own_update_out(_honest: Any, owner: Owner, chunk: int) -> None:
            owner._finish(chunk)

        scenario.spoil_update = lambda update: replace(update, tokens=100 * update.tokens)
        withhold_parts(scenario)
        scenario.override(
            Owner, "_add_own_and_finish", lambda owner, _: is_faulty_owner(scenario, owner), leave_own_update_out
        )
        scenario.override(follow, "begin_reduction", scenario.is_faulty, note_roster)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    failed = next(
        roster for roster in rosters if 2 * roster.weights[roster.index[scenario.faulty_id]] >= sum(roster.weights)
    )
    committed = scenario.sim.decided(0, failed.round).roster
    assert committed.ballot.attempt > failed.ballot.attempt
    assert scenario.faulty_id not in committed.index
