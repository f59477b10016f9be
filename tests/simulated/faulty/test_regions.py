"""Tests that a forger is named in a run with two regions, although no single update may leave its region.

Each region has three members. In each, an owner adds the *parts* of a chunk to a *sum*, and one of these owners merges
the sums into the *result*. The faulty peer is in the first region, whose voters are *near*.
"""

from collections import Counter
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

from swarm.chain.roster import result_digest
from swarm.charter.manifest import CROSSING_MEMBERS
from swarm.identity.peer_id import PeerId
from swarm.legacy.ungrouped_sums.sums import UngroupedOpenSums
from swarm.net import wire
from swarm.reduce.open_sums import OpenSums
from swarm.round.checking.convictions import Convictions
from tests.charters import masking_groups_of
from tests.long import LAB
from tests.simulated.faulty.forgeries import forge_subtly, sample_nothing, skip_own_checks
from tests.simulated.faulty.scenario import TWO_REGIONS, Layout, Scenario, running_scenario
from tests.simulated.swarm_helpers import frame_kind, id_of, in_virtual_time, number_of, round_context

PLAIN = Layout(countries=TWO_REGIONS, chunks=len(TWO_REGIONS))
SECURE = replace(PLAIN, kind="secure")
MASKED_ACROSS = replace(SECURE, tables={"aggregation": masking_groups_of(0)})
"""Without groups, the regions' sums stay masked."""
MASKED_BY_REGION = replace(SECURE, tables={"aggregation": {"across_regions": False}})
MASKED_BY_REGION_WITHOUT_GROUPS = replace(
    SECURE, tables={"aggregation": {"across_regions": False, **masking_groups_of(0)}}
)


def count_forwarded_inputs(scenario: Scenario) -> Counter[str]:
    """Count the frames with the values of a mean's inputs from now on, as "inside" a region or "across" the border.

    The sum of a whole region may cross, and is not counted.
    """
    counts = Counter[str]()
    is_near = {id_of(number): scenario.is_near(number) for number in scenario.sim.peers}
    whole_sums: set[tuple[bytes, bytes]] = set()  # the contributors' bitmap and the digest of each

    def note_whole_sums(listed: wire.InputList) -> None:
        for entry in listed.inputs:
            if int.from_bytes(entry.contributors).bit_count() >= CROSSING_MEMBERS:
                whole_sums.add((entry.contributors, wire.unseal(entry.statement, wire.MeanMade).digest))

    def is_whole_sum(data: memoryview) -> bool:
        return any(result_digest(bitmap, data) == digest for bitmap, digest in whole_sums)

    def count(source: PeerId, target: PeerId, frame: bytes) -> None:
        kind = frame_kind(frame)
        if kind == "InputListIs":
            note_whole_sums(wire.decode(wire.decode(frame, wire.InputListIs).data, wire.InputList))
        elif kind == "InputData" and not is_whole_sum(wire.decode(frame, wire.InputData).data):
            counts["inside" if is_near[source] == is_near[target] else "across"] += 1

    scenario.sim.network.on_frame = count
    return counts


def near_voters(scenario: Scenario) -> list[int]:
    return [number for number in scenario.honest if scenario.is_near(number)]


@pytest.mark.parametrize(
    ("layout", "is_sum"),
    [
        pytest.param(PLAIN, True, id="sum"),
        pytest.param(PLAIN, False, id="result"),
        pytest.param(MASKED_BY_REGION, True, id="unmasked sum"),
        pytest.param(MASKED_BY_REGION_WITHOUT_GROUPS, True, id="unmasked sum of 16 bits"),
    ],
)
@in_virtual_time
async def test_near_voters_prove_a_forgery_and_far_ones_believe_them_without_seeing_parts(
    layout: Layout, is_sum: bool
) -> None:
    async with running_scenario(layout) as scenario:
        forwarded = count_forwarded_inputs(scenario)
        forged = forge_subtly(scenario, is_sum=is_sum)
        outcome = await scenario.observe(rounds=3)

    outcome.assert_unharmed()
    assert outcome.named_by == scenario.honest
    assert sorted(outcome.proofs) == near_voters(scenario)
    assert outcome.has_accusation("who keep the proof")
    assert forwarded["inside"] > 0
    assert forwarded["across"] == 0
    assert scenario.records()[-1].roster.digest not in forged, "it has lost its chunks"


@LAB
@in_virtual_time
async def test_every_voter_can_prove_a_forged_result_whose_inputs_are_sums_of_whole_regions() -> None:
    async with running_scenario(MASKED_BY_REGION) as scenario:
        forwarded = count_forwarded_inputs(scenario)
        forged = forge_subtly(scenario, is_sum=False)
        outcome = await scenario.observe(rounds=3)

    outcome.assert_unharmed()
    assert outcome.named_by == sorted(outcome.proofs) == scenario.honest
    assert forwarded["across"] == 0
    assert scenario.records()[-1].roster.digest not in forged, "it has lost its chunks"


@in_virtual_time
async def test_far_voters_do_not_believe_a_single_accuser() -> None:
    async with running_scenario(PLAIN) as scenario:
        accuser, bystander = near_voters(scenario)
        bystanders_convictions = round_context(scenario.sim, bystander).verifier.convictions

        async def miss_accusation(*_: Any) -> None:
            return None

        forge_subtly(scenario)
        sample_nothing(scenario, [bystander])
        scenario.override(Convictions, "judge", lambda judge, *_: judge is bystanders_convictions, miss_accusation)
        scenario.override(Convictions, "_count_accusation", lambda *_: True, lambda honest, *rest: honest(*rest))
        outcome = await scenario.observe(rounds=2)

    outcome.assert_convicted()
    assert scenario.strikes["_count_accusation"] >= 3
    assert outcome.named_by == [accuser]
    assert not outcome.false_accusations


@in_virtual_time
async def test_every_voter_can_prove_the_forgery_of_a_sum_that_is_masked_across_regions() -> None:
    async with running_scenario(MASKED_ACROSS) as scenario:

        def is_faulty(open_sums: UngroupedOpenSums, _chunk: int) -> bool:
            return open_sums._roster.peers[open_sums._driver.index] == scenario.faulty_id

        def add_one(honest: Any, *arguments: Any) -> Any:
            counted, data, derivation = honest(*arguments)
            return counted, (np.frombuffer(data, np.uint16) + np.uint16(1)).tobytes(), derivation

        scenario.override(UngroupedOpenSums, "take_masked", is_faulty, add_one)
        skip_own_checks(scenario)
        outcome = await scenario.observe(rounds=3)

    outcome.assert_unharmed()
    assert outcome.named_by == sorted(outcome.proofs) == scenario.honest
    assert outcome.has_accusation("its sum for chunk # is not the mean of the updates that it lists")


@LAB
@in_virtual_time
async def test_an_owner_cannot_put_a_far_owner_under_suspicion_by_misstating_its_sum() -> None:
    """It lists the far region's sum with a contributor missing, which only the near voters could see from the bytes."""
    async with running_scenario(Layout(countries=(*TWO_REGIONS, "JP"))) as scenario:

        def is_faulty(open_sums: OpenSums, *_: Any) -> bool:
            return open_sums._kept is not None and open_sums._kept._identity.peer_id == scenario.faulty_id

        def drop_a_contributor(honest: Any, open_sums: OpenSums, indices: frozenset[int], group_sum: wire.Sum) -> None:
            fewer = indices - {min(indices)}
            honest(open_sums, fewer, msgspec.structs.replace(group_sum, contributors=open_sums._roster.bitmap(fewer)))

        scenario.override(OpenSums, "add_sum", is_faulty, drop_a_contributor)
        skip_own_checks(scenario)
        outcome = await scenario.observe(rounds=3)

        for number in scenario.honest:
            suspects = round_context(scenario.sim, number).means.suspects
            assert {number_of(scenario.sim, owner) for owner in suspects._withheld} <= {scenario.faulty}

    scenario.require_struck("add_sum")
    outcome.assert_unharmed()
