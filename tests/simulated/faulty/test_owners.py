"""A faulty owner cannot make the run commit a wrong mean of its chunks."""

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace as changed

from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.inspector import Inspector
from tests.faulty_owner import faulty_owners
from tests.simulated.faulty.scenario import KINDS, UNSOLVED, Play, Scenario, opposed_updates


@UNSOLVED
@pytest.mark.parametrize("kind", KINDS)
def test_an_owner_cannot_hide_a_wrong_mean_behind_consistent_figures(kind: str, play: Play) -> None:
    """The inner products of all other senders are true. The owner's own, which nobody checks, makes the agreement 1."""

    async def story(scenario: Scenario) -> None:
        faulty_id = scenario.ctx.me

        def forge_own_product(honest: Any, inspector: Inspector, *arguments: Any) -> Any:
            mean = honest(inspector, *arguments)
            if not mean.products:
                return mean
            contributors = inspector.roster.contributors(mean.contributors)
            weights = inspector.roster.weights
            own_index = inspector.roster.index[faulty_id]
            total_weight = sum(weights[index] for index in contributors)
            missing = (1 - inspector._agreement(mean)) * total_weight / weights[own_index]

            products = np.frombuffer(mean.products, "<f4").reshape(-1, 2).copy()
            own_row = products[contributors.index(own_index)]
            own_row[1] += missing / own_row[0]
            return changed(mean, products=products.tobytes())

        def is_faulty(inspector: Inspector, *_: Any) -> bool:
            return inspector.identity.peer_id == faulty_id

        scenario.override(Inspector, "attach_products", is_faulty, forge_own_product)
        # To own more chunks, it also claims a faster link than the other homes have.
        for number, peer in scenario.sim.peers.items():
            is_fast = number == scenario.faulty or not peer.trains
            rate_bps = 10**9 if is_fast else 20 * 10**6
            scenario.sim.network.declare_rates(peer.id, rate_bps, rate_bps)

        with faulty_owners() as fault:
            fault.factors[faulty_id] = -2.0
            outcome = await scenario.observe()
        outcome.assert_unharmed()

    play(kind, story)


@UNSOLVED
@pytest.mark.parametrize("kind", ["plain", "open"])
def test_an_owner_cannot_count_only_its_own_update(kind: str, play: Play) -> None:
    """Its mean is exact, and all its figures are true."""

    async def story(scenario: Scenario) -> None:
        judge = scenario.ctx.aggregator.judge

        def leave_others_out(_honest: Any, guarded_sum: GuardedSum, key: Any) -> bool:
            return key != guarded_sum._own_peer

        scenario.override(GuardedSum, "_is_left_out", lambda own, _: own._judge is judge, leave_others_out)
        scenario.spoil_update = opposed_updates(2.0)
        outcome = await scenario.observe()
        outcome.assert_unharmed(scenario.progress_with_one_opposed())

    play(kind, story)
