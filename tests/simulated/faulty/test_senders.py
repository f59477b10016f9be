"""Tests that a faulty sender harms a round by no more than its share of the weight, and cannot stop the run.

Each test corrupts one peer of a "plain", "secure" or "open" swarm (see `scenario.py`), and measures the rounds'
*progress*, which is about 1 if all peers are honest. `UNSOLVED` and `unsolved` mark the cases in which the faulty peer
still has its way. An override receives the honest function first.
"""

from typing import Any

import numpy as np
import pytest

from swarm.reduce import exchange
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from tests.simulated.faulty.charters import CHUNK_ELEMENTS, CHUNKS
from tests.simulated.faulty.scenario import DIRECTION_N, UNSOLVED, opposed_updates, running_scenario, unsolved
from tests.simulated.swarm_helpers import in_virtual_time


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
        scenario.spoil_update = opposed_updates(norm, claim_factor)
        outcome = await scenario.observe()
        roster = scenario.records()[-1].roster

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
    shift_N = (-offset * np.sign(DIRECTION_N)).astype(np.int32).astype(np.uint16)
    shift_by_chunk = shift_N.reshape(CHUNKS, CHUNK_ELEMENTS)

    async with running_scenario("secure") as scenario:

        def is_faulty(parts: MaskedParts, _chunk: int) -> bool:
            return parts.driver.roster.peers[parts.driver.index] == scenario.faulty_ctx.me

        def mask_wrongly(honest: Any, parts: MaskedParts, chunk: int) -> Any:
            return honest(parts, chunk) + shift_by_chunk[chunk]

        scenario.override(MaskedParts, "masked", is_faulty, mask_wrongly)
        outcome = await scenario.observe(limit_s=120)

    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed())


@pytest.mark.parametrize("kind", ["plain", unsolved("secure"), "open"])
@in_virtual_time
async def test_a_member_that_drops_out_of_every_attempt_does_not_stop_the_run(kind: str) -> None:
    """It joins with an update, and then does not send it, or in a secure sum withholds the mask that opens the sum."""
    async with running_scenario(kind) as scenario:

        def is_faulty(attempt: Any, *_: Any) -> bool:
            return attempt.roster.peers[attempt.index] == scenario.faulty_ctx.me

        async def send_nothing(*_: Any) -> None:
            return None

        if kind == "secure":
            scenario.override(SecureSumDriver, "_reveal", is_faulty, send_nothing)
        else:
            scenario.override(exchange, "_send_parts", is_faulty, send_nothing)
        outcome = await scenario.observe(limit_s=120)

    outcome.assert_unharmed()
