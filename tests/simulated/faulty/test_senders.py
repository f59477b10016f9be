"""A faulty sender harms a round by no more than its share of the weight, and cannot stop the run."""

from typing import Any

import numpy as np
import pytest

from swarm.reduce import exchange
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from tests.simulated.faulty.charters import CHUNK_ELEMENTS, CHUNKS
from tests.simulated.faulty.scenario import DIRECTION_N, UNSOLVED, Play, Scenario, opposed_updates, unsolved


@pytest.mark.parametrize(
    ("kind", "norm", "claim_factor"),
    [
        ("plain", 2.0, 1),
        ("secure", 2.0, 1),
        ("open", 2.0, 1),
        unsolved("plain", 8.0, 16),
        unsolved("secure", 8.0, 16),
        ("open", 8.0, 16),
    ],
)
def test_an_opposed_update_costs_at_most_its_share(kind: str, norm: float, claim_factor: int, play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        scenario.spoil_update = opposed_updates(norm, claim_factor)
        gains_weight = kind == "plain" and claim_factor > 1
        share = float(scenario.sim.charter.weights.cap) if gains_weight else None
        outcome = await scenario.observe()
        outcome.assert_unharmed(scenario.progress_with_one_opposed(share))

    play(kind, story)


@UNSOLVED
@pytest.mark.parametrize("offset", [30_000, 200], ids=["any mask", "within the range of a sum"])
def test_a_wrong_mask_costs_at_most_its_share(offset: int, play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        shift_N = (-offset * np.sign(DIRECTION_N)).astype(np.int32).astype(np.uint16)
        shift_Cn = shift_N.reshape(CHUNKS, CHUNK_ELEMENTS)

        def is_faulty(parts: MaskedParts, _chunk: int) -> bool:
            return parts.driver.roster.peers[parts.driver.index] == scenario.ctx.me

        def mask_wrongly(honest: Any, parts: MaskedParts, chunk: int) -> Any:
            return honest(parts, chunk) + shift_Cn[chunk]

        scenario.override(MaskedParts, "masked", is_faulty, mask_wrongly)
        outcome = await scenario.observe(limit_s=120)
        outcome.assert_unharmed(scenario.progress_with_one_opposed())

    play("secure", story)


@pytest.mark.parametrize("kind", ["plain", unsolved("secure"), "open"])
def test_a_member_that_drops_out_of_every_attempt_does_not_stop_the_run(kind: str, play: Play) -> None:
    """It joins with an update, and then sends no parts, or under secure aggregation no self-mask."""

    async def story(scenario: Scenario) -> None:
        def is_faulty(attempt: Any, *_: Any) -> bool:
            return attempt.roster.peers[attempt.index] == scenario.ctx.me

        async def send_nothing(*_: Any) -> None:
            return None

        if kind == "secure":
            scenario.override(SecureSumDriver, "_reveal", is_faulty, send_nothing)
        else:
            scenario.override(exchange, "_send_parts", is_faulty, send_nothing)
        outcome = await scenario.observe(limit_s=120)
        outcome.assert_unharmed()

    play(kind, story)
