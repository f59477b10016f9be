"""Tests that a faulty owner cannot make the run commit a wrong mean of its chunks.

With each mean, its owner publishes every sender's inner product with that mean. Each sender checks its own product,
and all peers check the *agreement*, a weighted mean of the products that is 1 for an honest mean.

Each test corrupts one peer of a "plain", "secure" or "open" swarm (see `scenario.py`), and asserts that the run stays
unharmed. `UNSOLVED` marks the cases in which it does not yet. An override receives the honest function first.
"""

from typing import Any

import msgspec
import numpy as np
import pytest

from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.inspector import Inspector
from tests.faulty_owner import faulty_owners
from tests.simulated.faulty.scenario import KINDS, Scenario, opposed_updates, running_scenario
from tests.simulated.swarm_helpers import in_virtual_time


def forge_own_product(honest: Any, inspector: Inspector, *arguments: Any) -> Any:
    """Attach true products for all other senders, and the one for the owner itself that makes the agreement 1."""
    mean = honest(inspector, *arguments)
    if not mean.products:
        return mean
    roster = inspector.roster
    contributors = roster.contributors(mean.contributors)
    own_index = roster.index[inspector.identity.peer_id]
    total_weight = sum(roster.weights[index] for index in contributors)
    missing_agreement = (1 - inspector._agreement(mean)) * total_weight / roster.weights[own_index]

    # Each contributor has a row with its update's scale factor and its product.
    rows = np.frombuffer(mean.products, "<f4").reshape(-1, 2).copy()
    own_row = rows[contributors.index(own_index)]
    own_row[1] += missing_agreement / own_row[0]
    return msgspec.structs.replace(mean, products=rows.tobytes())


def claim_a_fast_link(scenario: Scenario) -> None:
    """Let the faulty peer own more chunks, by declaring a server's link while the other trainers have home links."""
    for number, peer in scenario.sim.peers.items():
        is_fast = number == scenario.faulty or not peer.trains
        rate_bps = 10**9 if is_fast else 20 * 10**6
        scenario.sim.network.declare_rates(peer.id, rate_bps, rate_bps)


@pytest.mark.parametrize("kind", KINDS)
@in_virtual_time
async def test_an_owner_cannot_hide_a_wrong_mean_behind_consistent_figures(kind: str) -> None:
    """Nobody checks the owner's product with its own update."""
    async with running_scenario(kind) as scenario:
        faulty_id = scenario.faulty_ctx.me

        def is_faulty(inspector: Inspector, *_: Any) -> bool:
            return inspector.identity.peer_id == faulty_id

        scenario.override(Inspector, "attach_products", is_faulty, forge_own_product)
        claim_a_fast_link(scenario)
        with faulty_owners() as fault:
            fault.factors[faulty_id] = -2.0  # multiplies its means
            outcome = await scenario.observe()

    outcome.assert_unharmed()


@pytest.mark.parametrize("kind", ["plain", "open"])
@in_virtual_time
async def test_an_owner_cannot_count_only_its_own_update(kind: str) -> None:
    """The owner drops all other updates as if they were outliers, so its mean is exact and all its figures are true."""
    async with running_scenario(kind) as scenario:
        faulty_judge = scenario.faulty_ctx.aggregator.judge

        def is_faulty(guarded_sum: GuardedSum, _sender: Any) -> bool:
            return guarded_sum._judge is faulty_judge

        def leave_others_out(_honest: Any, guarded_sum: GuardedSum, sender: Any) -> bool:
            return sender != guarded_sum._own_peer

        scenario.override(GuardedSum, "_is_left_out", is_faulty, leave_others_out)
        scenario.spoil_update = opposed_updates(norm=2.0)
        outcome = await scenario.observe()

    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed())
