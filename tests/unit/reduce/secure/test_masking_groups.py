"""Tests that a secure sum refuses rosters with too few members, or with weights that could overflow it.

A *masking group* is a set of peers whose masks cancel in the sum of their updates. It needs three distinct members
(organisations, each of which may run several peers), because from a sum of two, each could compute the other's update.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, SecureSum
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.plan import ReducePlan
from swarm.round.schemes.factory import summing_scheme
from swarm.vector.secure_codes import SecureCodes
from tests.charters import consortium_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import Simulation

PEER_COUNT = 4
THREE_MEMBERS = ("ada", "bob", "cy")
ALL_THREE_INDICES = {0, 1, 2}
MESSAGES_AFTER_JOINING = {"RosterClosed", "OpenReduce", "Part"}
"""The messages that announce a roster and begin its all-reduce."""

within_and_across_regions = pytest.mark.parametrize(
    "across_regions", [False, True], ids=["within regions", "across regions"]
)


def make_secure_sum(*, across_regions: bool) -> SecureSum:
    return SecureSum(block_elements=64, initial_rms=0.1, across_regions=across_regions)


def make_run(*, across_regions: bool) -> Run:
    aggregation = make_secure_sum(across_regions=across_regions)
    return Run(legacy_charter(PEER_COUNT, aggregation=aggregation, min_contributors=3))


def make_roster(
    members: Sequence[str], *, regions: Sequence[str] = ("eu", "eu", "eu"), weights: tuple[int, ...] = (1, 1, 1)
) -> Roster:
    """Return a roster of three contributing peers. Each argument has one entry for each peer."""
    participants = tuple(
        Participant(PeerId(f"p{index}"), member, region, contributes=True, dialable=True, tokens=0)
        for index, (member, region) in enumerate(zip(members, regions, strict=True))
    )
    ballot = wire.Ballot(attempt=1, leader=PeerId("p0"))
    return Roster(round=1, ballot=ballot, participants=participants, weights=weights)


def find_contributors(roster: Roster, *, across_regions: bool) -> frozenset[int]:
    """Form the masking groups of a roster, and return the indices of the peers in them."""
    run = make_run(across_regions=across_regions)
    plan = ReducePlan(roster, run.grid.chunks, levels=2, min_members=run.min_members)
    clipping_ranges = np.ones(1, np.float32)
    return summing_scheme(run).protocol.form_groups(run, roster, plan, clipping_ranges).contributors


@within_and_across_regions
def test_masking_group_needs_three_distinct_members(across_regions: bool) -> None:
    three_members = make_roster(THREE_MEMBERS)
    two_members = make_roster(["ada", "bob", "bob"])

    assert find_contributors(three_members, across_regions=across_regions) == ALL_THREE_INDICES
    with pytest.raises(ProtocolError, match="secure aggregation needs three members"):
        find_contributors(two_members, across_regions=across_regions)


def test_masking_group_spans_regions_only_if_the_charter_allows_it() -> None:
    roster = make_roster(THREE_MEMBERS, regions=["eu", "eu", "jp"])

    assert find_contributors(roster, across_regions=True) == ALL_THREE_INDICES
    with pytest.raises(ProtocolError, match="three members in one region"):
        find_contributors(roster, across_regions=False)


def test_non_contributor_does_not_count_towards_the_minimum_of_members() -> None:
    full_roster = make_roster(THREE_MEMBERS)
    ada, bob, cy = full_roster.participants
    roster = replace(full_roster, participants=(ada, bob, replace(cy, contributes=False)))

    with pytest.raises(ProtocolError, match="needs three members"):
        find_contributors(roster, across_regions=True)


@within_and_across_regions
def test_roster_whose_weights_could_overflow_is_refused(across_regions: bool) -> None:
    # Codes have 8 bits and their weighted sum has 16, which a total weight of 257 fills exactly.
    max_total_weight = 257
    assert max_total_weight * (2**8 - 1) == 2**16 - 1
    at_the_limit = make_roster(THREE_MEMBERS, weights=(85, 86, 86))
    above_the_limit = make_roster(THREE_MEMBERS, weights=(86, 86, 86))

    assert make_run(across_regions=across_regions).secure_codes.fits(max_total_weight)
    assert find_contributors(at_the_limit, across_regions=across_regions) == ALL_THREE_INDICES
    with pytest.raises(ProtocolError, match="weights of 258 together at 8 bits do not fit"):
        find_contributors(above_the_limit, across_regions=across_regions)


class MessageHeader(msgspec.Struct):
    """The field that every message between peers has: the name of its type."""

    type_name: str = msgspec.field(name="t")


@dataclass(frozen=True)
class AbortedRound:
    """What a simulated swarm had reported and sent by the time that its first round was aborted."""

    reasons: list[str]
    message_types: set[str]


def list_abort_reasons(simulation: Simulation) -> list[str]:
    reasons: list[str] = []
    for peer in simulation.peers.values():
        reasons.extend(event.reason for event in peer.events_of(events.RoundAborted))
    return reasons


async def simulate_until_aborted(charter: Charter) -> AbortedRound:
    """Run a swarm in virtual time until one of its peers aborts a round."""
    message_types: set[str] = set()

    def record_message_type(source: object, target: object, frame: bytes) -> None:
        message_types.add(msgspec.msgpack.decode(frame, type=MessageHeader).type_name)

    simulation = Simulation(charter, seed=9)
    simulation.network.on_frame = record_message_type
    for number in range(PEER_COUNT):
        await simulation.start(number)
    while not list_abort_reasons(simulation):  # noqa: ASYNC110 - polling costs nothing in virtual time
        await asyncio.sleep(0.1)  # virtual

    aborted = AbortedRound(list_abort_reasons(simulation), set(message_types))
    await simulation.finish()
    return aborted


@pytest.mark.parametrize(
    "charter",
    [
        consortium_charter(PEER_COUNT, is_secure=True, faults=0),
        legacy_charter(PEER_COUNT, aggregation=make_secure_sum(across_regions=True), min_contributors=3),
    ],
    ids=["current rules", "legacy rules"],
)
def test_leader_does_not_announce_a_roster_with_too_few_members(
    charter: Charter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "swarm.round.timing.waiting.lacks_trainers", lambda _: False
    )  # as if announcements were out of date
    genesis = msgspec.structs.replace(charter.genesis, members=("m0", "m1", "m0", "m1"))
    charter = msgspec.structs.replace(charter, members=charter.members[:2], genesis=genesis)

    aborted = run_virtual(simulate_until_aborted(charter))

    assert any("needs three members" in reason for reason in aborted.reasons), aborted.reasons
    assert "JoinRound" in aborted.message_types
    assert aborted.message_types.isdisjoint(MESSAGES_AFTER_JOINING)


def test_leader_does_not_announce_a_roster_whose_weights_could_overflow(monkeypatch: pytest.MonkeyPatch) -> None:
    aggregation = make_secure_sum(across_regions=True)
    charter = legacy_charter(PEER_COUNT, members=4, aggregation=aggregation, min_contributors=3)
    monkeypatch.setattr(SecureCodes, "fits", lambda codes, weight: False)

    aborted = run_virtual(simulate_until_aborted(charter))

    assert any("do not fit into the 16 bits" in reason for reason in aborted.reasons), aborted.reasons
    assert "JoinRound" in aborted.message_types
    assert aborted.message_types.isdisjoint(MESSAGES_AFTER_JOINING)
