"""Tests that a faulty sender harms a round by no more than its share of the weight, and cannot stop the run.

Each test corrupts one peer of a "plain", "secure" or "open" swarm (see `scenario.py`), and measures the rounds'
*progress*, which is about 1 if all peers are honest. `UNSOLVED` and `unsolved` mark the cases in which the faulty peer
still has its way. An override receives the honest function first.
"""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from swarm.chain.roster import Roster
from swarm.reduce import exchange
from swarm.reduce.owner import Owner
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from swarm.round import follow
from swarm.round.context import Context
from tests.simulated.faulty.charters import CHUNK_ELEMENTS, CHUNKS
from tests.simulated.faulty.forgeries import is_faulty_owner
from tests.simulated.faulty.scenario import (
    DIRECTION_N,
    MIN_ROUNDS,
    THREE_MEMBERS,
    UNSOLVED,
    Scenario,
    running_scenario,
    unsolved,
)
from tests.simulated.swarm_helpers import contributors_by_chunk, in_virtual_time


def withhold_parts(scenario: Scenario) -> None:
    """Let the faulty peer join with an update, and then send none of its parts."""

    def is_faulty(attempt: Any, *_: Any) -> bool:
        return attempt.roster.peers[attempt.index] == scenario.faulty_id

    scenario.override(exchange, "_send_parts", is_faulty, send_nothing)


async def send_nothing(*_: Any) -> None:
    return None


@pytest.mark.parametrize(
    ("kind", "norm", "claim_factor"),
    [
        # The update is twice as long as an honest one.
        ("plain", 2.0, 1),
        ("secure", 2.0, 1),
        ("open", 2.0, 1),
        # It is eight times as long, and claims sixteen times the tokens to justify that.
        ("plain", 8.0, 16),
        unsolved("secure", 8.0, 16),
        ("open", 8.0, 16),
    ],
)
@in_virtual_time
async def test_an_opposed_update_costs_at_most_its_share(kind: str, norm: float, claim_factor: int) -> None:
    async with running_scenario(kind) as scenario:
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


@UNSOLVED
@pytest.mark.parametrize("offset", [30_000, 200], ids=["any mask", "within the range of a sum"])
@in_virtual_time
async def test_a_wrong_mask_costs_at_most_its_share(offset: int) -> None:
    """The sender shifts each of its masked 16-bit codes by `offset` against the honest direction."""
    async with running_scenario("secure") as scenario:
        shift_N = (-offset * np.sign(DIRECTION_N)).astype(np.int32).astype(np.uint16)
        shift_by_chunk = shift_N.reshape(CHUNKS, CHUNK_ELEMENTS)

        def is_faulty(parts: MaskedParts, _chunk: int) -> bool:
            return parts.driver.roster.peers[parts.driver.index] == scenario.faulty_ctx.me

        def mask_wrongly(honest: Any, parts: MaskedParts, chunk: int) -> Any:
            return honest(parts, chunk) + shift_by_chunk[chunk]

        scenario.override(MaskedParts, "masked", is_faulty, mask_wrongly)
        outcome = await scenario.observe(limit_s=120)

    scenario.require_struck("masked")
    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed())


@pytest.mark.parametrize("kind", ["plain", unsolved("secure"), "open"])
@in_virtual_time
async def test_a_member_that_drops_out_of_every_attempt_does_not_stop_the_run(kind: str) -> None:
    """It joins with an update, and then does not send it, or in a secure sum withholds the mask that opens the sum."""
    async with running_scenario(kind) as scenario:

        def is_faulty(driver: SecureSumDriver) -> bool:
            return driver.roster.peers[driver.index] == scenario.faulty_id

        if kind == "secure":
            scenario.override(SecureSumDriver, "_reveal", is_faulty, send_nothing)
        else:
            withhold_parts(scenario)
        outcome = await scenario.observe(rounds=4, limit_s=120)

    scenario.require_struck("_reveal" if kind == "secure" else "_send_parts")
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
