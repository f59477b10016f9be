"""Tests of masking groups: a secure sum refuses rosters with too few members, or with weights that overflow."""

import asyncio

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import SecureSum
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.masking_groups import form_masking_groups
from swarm.vector.secure_codes import SecureCodes
from tests.simulation import Simulation, make_charter

LARGEST_WEIGHT = 257
"""At 8 bits: 257 x 255 is the last whole number that 16 bits hold."""
RANGES_K = np.ones(1, np.float32)


class Tag(msgspec.Struct):
    t: str


def run_of(across: bool) -> Run:
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=across)
    return Run(make_charter(4, aggregation=rule, min_contributors=3))


def roster_of(members: str, regions: str, weights: tuple[int, ...] | None = None) -> Roster:
    """One peer for each letter of `members`, in the region at the same place of `regions`."""
    ballot = wire.Ballot(1, PeerId("p0"))
    participants = tuple(
        Participant(PeerId(f"p{n}"), member, region, True, True, 0)
        for n, (member, region) in enumerate(zip(members, regions, strict=True))
    )
    return Roster(1, ballot, participants, weights or (1,) * len(participants))


def givers(across: bool, roster: Roster) -> frozenset[int]:
    run = run_of(across)
    return form_masking_groups(
        run, roster, ReducePlan(roster, run.grid.chunks, 2, run.min_members), RANGES_K
    ).contributors


@pytest.mark.parametrize("across", [False, True])
def test_masking_group_needs_three_distinct_members(across: bool) -> None:
    assert givers(across, roster_of("abc", "eee")) == {0, 1, 2}
    with pytest.raises(ProtocolError, match="needs updates from 3 distinct members"):
        givers(across, roster_of("abb", "eee"))


def test_masking_group_spans_regions_only_if_the_charter_allows_it() -> None:
    apart = roster_of("abc", "eej")
    assert givers(True, apart) == {0, 1, 2}
    with pytest.raises(ProtocolError, match="in no region"):
        givers(False, apart)


def test_non_contributor_does_not_count_towards_the_minimum_of_members() -> None:
    made = roster_of("abc", "eee")
    silent = Participant(PeerId("p2"), "c", "e", False, True, 0)
    with pytest.raises(ProtocolError, match="3 distinct members"):
        givers(True, Roster(1, made.ballot, (*made.participants[:2], silent), (1, 1, 1)))


@pytest.mark.parametrize("across", [False, True])
def test_a_roster_whose_weights_could_overflow_is_refused(across: bool) -> None:
    assert givers(across, roster_of("abc", "eee", (85, 86, 86))) == {0, 1, 2}
    with pytest.raises(ProtocolError, match="weights of 258 together at 8 bits do not fit"):
        givers(across, roster_of("abc", "eee", (86, 86, 86)))
    assert run_of(across).secure_codes.fits(LARGEST_WEIGHT)
    assert LARGEST_WEIGHT * 255 == 2**16 - 1


def aborted(sim: Simulation) -> list[events.RoundAborted]:
    return [event for peer in sim.peers.values() for event in peer.events_of(events.RoundAborted)]


@pytest.mark.parametrize("fault", ["3 distinct members", "do not fit into the 16 bits"])
def test_leader_does_not_announce_a_roster_that_it_refuses_when_closing_it(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_heavy = fault.startswith("do not fit")
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=True)
    made = make_charter(4, members=4 if is_heavy else 2, aggregation=rule, min_contributors=3)
    if is_heavy:
        monkeypatch.setattr(SecureCodes, "fits", lambda codes, weight: False)
    frame_kinds: list[str] = []

    async def main() -> None:
        sim = Simulation(made, seed=9)
        sim.network.on_frame = lambda source, target, frame: frame_kinds.append(
            msgspec.msgpack.decode(frame, type=Tag).t
        )
        for number in range(4):
            await sim.start(number)
        while not (failed := aborted(sim)):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)  # virtual
        assert any(fault in event.reason for event in failed), failed
        assert "JoinRound" in frame_kinds
        assert not {"RosterClosed", "OpenReduce", "Part"} & set(frame_kinds)
        await sim.finish()

    run_virtual(main())
