"""Tests that a faulty owner cannot make the run commit a wrong mean of its chunks, and that it is named.

With each mean, its owner signs a list of the signed *parts* (chunks of updates) in it, and of the factors by which the
guards have scaled them. Voters fetch these *inputs*, and compute the mean again. The vectors here are so small that
every voter checks every chunk. `make lab NAME=forgeries` measures what a real sample finds.

Each test corrupts one peer of a swarm (see `scenario.py`). An override receives the honest function first.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from swarm.chain.roster import Roster
from swarm.net import wire
from swarm.reduce import mean_limiting, owner
from swarm.reduce.exact_mean import SignedInput, add_carried_error
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.inspector import Inspector
from swarm.reduce.open_sums import ClosedSum, GuardedOpenSums
from swarm.reduce.recomputation import Recomputation
from tests.charters import CHUNK_ELEMENTS
from tests.faulty_owner import faulty_owners
from tests.simulated.faulty.forgeries import hide_inputs, skip_own_checks
from tests.simulated.faulty.scenario import (
    EACH_KIND,
    MEMBERS,
    MIN_ROUNDS,
    OPEN,
    PLAIN,
    UPDATE_RMS,
    WITHHOLDING_WARNING,
    Layout,
    Scenario,
    running_scenario,
)
from tests.simulated.swarm_helpers import has_noted, id_of, in_virtual_time, round_context

WITH_AUXILIARY_OWNER = replace(PLAIN, is_faulty_peer_auxiliary=True)


def claim_a_fast_link(scenario: Scenario) -> None:
    """Let the faulty peer own more chunks, by declaring a server's link while the other trainers have home links."""
    for number, peer in scenario.sim.peers.items():
        is_fast = number == scenario.faulty or not peer.trains
        rate_bps = 10**9 if is_fast else 20 * 10**6
        scenario.sim.network.declare_rates(peer.id, rate_bps, rate_bps)


def count_only_own_update(scenario: Scenario) -> None:
    """Let the faulty owner drop all other updates as if they were outliers."""
    faulty_judge = scenario.faulty_ctx.aggregator.judge

    def is_faulty(guarded_sum: GuardedSum, _sender: Any) -> bool:
        return guarded_sum._judge is faulty_judge

    def leave_others_out(_honest: Any, guarded_sum: GuardedSum, sender: Any) -> bool:
        return sender != guarded_sum._own_peer

    scenario.override(GuardedSum, "_is_left_out", is_faulty, leave_others_out)


def change_inputs(scenario: Scenario, change: Callable[[int, SignedInput], SignedInput]) -> None:
    """Let the faulty owner change each input of a chunk after its guards, and then average and list them correctly."""

    def is_faulty(open_sums: GuardedOpenSums, *_: Any) -> bool:
        return open_sums._judge is scenario.faulty_ctx.aggregator.judge

    def scale_and_change(honest: Any, open_sums: GuardedOpenSums, chunk: int, *arguments: Any) -> list[SignedInput]:
        return [change(chunk, signed_input) for signed_input in honest(open_sums, chunk, *arguments)]

    scenario.override(GuardedOpenSums, "_clip_inputs", is_faulty, scale_and_change)
    skip_own_checks(scenario)


def owns_chunks(scenario: Scenario, roster: Roster) -> bool:
    ctx = round_context(scenario.sim, 0)
    plan = ctx.aggregator.make_plan(ctx.run, roster)
    return bool(plan.owned(roster.index[scenario.faulty_id]))


@pytest.mark.parametrize("layout", EACH_KIND)
@in_virtual_time
async def test_an_owner_cannot_hide_a_wrong_mean_behind_consistent_figures(layout: Layout) -> None:
    """The owner lists the true inputs, and signs the true length of its forgery, which is within the limits."""
    async with running_scenario(layout) as scenario:
        claim_a_fast_link(scenario)
        skip_own_checks(scenario)
        with faulty_owners() as fault:
            fault.factors[scenario.faulty_id] = -2.0  # multiplies its means
            outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    outcome.assert_convicted()
    assert outcome.has_accusation("is not the mean of the updates that it lists")


@pytest.mark.parametrize("layout", [PLAIN, replace(OPEN, open_peers=9)], ids=["plain", "open"])
@in_virtual_time
async def test_an_owner_cannot_count_only_its_own_update(layout: Layout) -> None:
    """Its mean is exact, and all its figures are true."""
    async with running_scenario(layout) as scenario:

        def is_own_update_alone(_run: Any, roster: Roster, indices: frozenset[int]) -> bool:
            return indices == {roster.index.get(scenario.faulty_id)}

        count_only_own_update(scenario)
        scenario.override(owner, "lacks_weight", is_own_update_alone, lambda *_: False)
        skip_own_checks(scenario)
        scenario.oppose_updates(norm=2.0)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed(min_progress=scenario.progress_with_one_opposed())
    outcome.assert_convicted()
    assert outcome.has_accusation("counts too few of the updates")
    for record in scenario.records():
        assert all(len(record.roster.contributors(bitmap)) > 1 for bitmap in record.value.contributors)


@in_virtual_time
async def test_an_owner_whose_guards_leave_out_most_updates_sends_empty_means_and_is_not_blamed() -> None:
    """Nobody can tell this from parts that came late. The updates stay in their senders' residuals."""
    async with running_scenario(PLAIN) as scenario:
        count_only_own_update(scenario)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert not outcome.named_by
    for record in scenario.records():
        sizes = [len(record.roster.contributors(bitmap)) for bitmap in record.value.contributors]
        assert set(sizes) == {0, 4}


@in_virtual_time
async def test_an_owner_cannot_choose_its_own_part_to_outweigh_the_others() -> None:
    async with running_scenario(PLAIN) as scenario:
        ctx = scenario.faulty_ctx

        def outweigh(chunk: int, signed_input: SignedInput) -> SignedInput:
            if signed_input.statement.author != ctx.me:
                return signed_input
            part_n = np.float32(-4 * UPDATE_RMS) * scenario.direction_N.reshape(-1, CHUNK_ELEMENTS)[chunk]
            assert ctx.verifier.attempt is not None
            return ctx.verifier.attempt.kept.sign_part(chunk, ctx.run.codec.encode(part_n))

        change_inputs(scenario, outweigh)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    outcome.assert_convicted()
    assert outcome.has_accusation("counts an update of length")


@in_virtual_time
async def test_an_owner_cannot_scale_the_other_parts_to_nothing() -> None:
    async with running_scenario(PLAIN) as scenario:

        def shrink(_chunk: int, signed_input: SignedInput) -> SignedInput:
            is_own = signed_input.statement.author == scenario.faulty_id
            return signed_input if is_own else replace(signed_input, factor=1e-3)

        change_inputs(scenario, shrink)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    outcome.assert_convicted()
    assert outcome.has_accusation("scales an update down further than the guards would")


@in_virtual_time
async def test_an_owner_cannot_scale_its_whole_mean_to_nothing() -> None:
    """An honest owner scales a mean only as far as the round's limit."""
    async with running_scenario(PLAIN) as scenario:

        def is_faulty(inspector: Inspector, *_: Any) -> bool:
            return inspector.identity.peer_id == scenario.faulty_id

        def limit_and_shrink(honest: Any, *arguments: Any) -> ClosedSum:
            closed = honest(*arguments)
            closed.values_n[:] *= np.float32(1e-3)
            return replace(closed, derivation=replace(closed.derivation, scale=1e-3))

        scenario.override(Inspector, "apply_limits", is_faulty, limit_and_shrink)
        skip_own_checks(scenario)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_convicted()
    outcome.assert_unharmed()
    assert outcome.has_accusation("is scaled down further than its limit demands")


@in_virtual_time
async def test_voters_recompute_the_error_that_an_honest_auxiliary_owner_carries() -> None:
    async with running_scenario(WITH_AUXILIARY_OWNER) as scenario:

        def has_carried_error(_recomputation: Recomputation, _statement: wire.MeanMade, inputs: Any) -> bool:
            return bool(inputs.verified.carried_error)

        scenario.override(Recomputation, "find_fault", has_carried_error, lambda honest, *rest: honest(*rest))
        outcome = await scenario.observe(rounds=MEMBERS)  # the owners take turns, so its first chunks return by then

    outcome.assert_unharmed()
    scenario.require_struck("find_fault")
    assert not outcome.accusations


@in_virtual_time
async def test_an_auxiliary_owner_cannot_pass_a_forgery_off_as_its_carried_error() -> None:
    async with running_scenario(WITH_AUXILIARY_OWNER) as scenario:

        def carry_opposite(_honest: Any, run: Any, mean_n: np.ndarray, *_: Any) -> Any:
            encoded = run.result_codec.encode(np.float32(-2.0) * mean_n)
            add_carried_error(run, mean_n, encoded)
            return encoded

        scenario.override(mean_limiting, "_add_verifiable_error", lambda *_: True, carry_opposite)
        skip_own_checks(scenario)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    outcome.assert_convicted()
    assert outcome.has_accusation("includes a larger error from earlier rounds")


@in_virtual_time
async def test_an_owner_that_withholds_its_inputs_from_one_voter_loses_its_chunks_and_stops_nothing() -> None:
    async with running_scenario(PLAIN) as scenario:
        victim = 0
        hide_inputs(scenario, lambda asker, _: asker == id_of(victim))
        outcome = await scenario.observe(rounds=4)
        # As a leader, the faulty peer heeds no complaint about itself.
        rosters = [record.roster for record in scenario.records() if record.roster.ballot.leader != scenario.faulty_id]
        is_owner_by_round = [owns_chunks(scenario, roster) for roster in rosters]

    outcome.assert_unharmed()
    assert [number for number in scenario.honest if has_noted(scenario.sim, number, WITHHOLDING_WARNING)] == [victim]
    assert not is_owner_by_round[-1]
    assert not outcome.named_by, "one voter's complaint proves nothing to the others"
