"""Tests that a wrong mean is refused, that its owner is reported and replaced, and that the round continues."""

import asyncio
import math
from collections.abc import Iterator
from contextlib import ExitStack
from unittest.mock import patch

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.chain.committee import barred_owners
from swarm.chain.owner_statements import BARRED_ROUNDS
from swarm.net import wire
from swarm.reduce.guarded_sum import GuardedSum, Merged
from swarm.reduce.inspector import Inspector, Mean
from swarm.round.checks import MeanChecks
from tests.faulty_owner import OwnerFault, faulty_owners
from tests.long import LAB
from tests.simulated.chaos.owner_reports import count_owned_chunks, has_warned, refused_owners, result_lengths
from tests.simulated.chaos.victims import victim
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import Simulation, make_charter, peer_identity, with_timed_rounds


@pytest.fixture
def fault() -> Iterator[OwnerFault]:
    with memoised(), faulty_owners() as made:
        yield made


def is_sound(sim: Simulation, number: int, first: int) -> bool:
    """Whether the committed results from a round on are as long as the simulated trainers' updates."""
    found = [rms for each in range(first, sim.committed(number) + 1) for rms in result_lengths(sim, number, each)]
    return bool(found) and all(0.005 < rms < 0.2 for rms in found)


def hiding() -> ExitStack:
    """Owners state that their means are within the limits, and find no fault with them."""

    def signed(self: Inspector, mean: Mean) -> Mean:
        made = self._statement(mean)
        return msgspec.structs.replace(
            mean, made=wire.seal(self.identity, msgspec.structs.replace(made, rms=made.max_rms))
        )

    stack = ExitStack()
    stack.enter_context(patch.object(Inspector, "sign", signed))
    return stack


@pytest.mark.parametrize(
    ("leads", "factor"),
    [(False, 1000.0), (True, 50.0), (False, 0.0), (False, math.nan), pytest.param(True, math.inf, marks=LAB)],
)
def test_a_wrong_result_is_refused_and_its_owner_barred(leads: bool, factor: float, fault: OwnerFault) -> None:
    async def main() -> None:
        sim = await start_timed_run(3)
        number = victim(sim, leads=leads)
        peer = sim.peers[number].id
        fault.factors[peer] = factor
        await sim.until_round(5, within_s=2 * ROUND_S + 3)
        assert fault.struck
        assert is_sound(sim, 0, 4)
        assert counted_peers(sim, 0, 4) == {1, 2, 3}
        assert sim.decided(0, 4).roster.ballot.attempt == (2 if leads else 1)
        assert barred_owners(sim.decided(0, 5).value.service) == {peer: BARRED_ROUNDS - 1}
        assert count_owned_chunks(sim, number) == 0
        for each, other in sim.peers.items():
            assert refused_owners(sim, each) == {peer} == {event.peer for event in other.events_of(events.OwnerBarred)}
        await finish_and_check(sim)

    run_virtual(main())


def test_a_fault_before_the_scaling_is_found_too(fault: OwnerFault) -> None:
    merge = GuardedSum.merge

    async def main() -> None:
        charter = with_timed_rounds(make_charter(1, ceiling_s=10.0), ROUND_S, is_guarded=True)
        sim = await start_timed_run(3, charter=charter)

        def wrong(self: GuardedSum, *, has_statistics: bool) -> Merged:
            merged = merge(self, has_statistics=has_statistics)
            merged.values_n[:] *= 1000 if self._judge is round_context(sim, 3).aggregator.judge else 1
            return merged

        with patch.object(GuardedSum, "merge", wrong):
            await run_more_rounds(sim, 1)
        assert refused_owners(sim, 0) == {sim.peers[3].id}
        assert is_sound(sim, 0, 4)
        await finish_and_check(sim)

    run_virtual(main())


def test_unproven_volunteers_replace_the_only_proven_owner_in_the_first_round(fault: OwnerFault) -> None:
    async def main() -> None:
        server = peer_identity(0).peer_id
        fault.factors[server] = 1000.0
        sim = await start_timed_run(2)
        assert is_sound(sim, 1, 1)
        assert refused_owners(sim, 1) == {server}
        assert server in barred_owners(sim.decided(1, 1).value.service)
        await sim.start(3)  # without any history of its own
        await wait_until(lambda: 3 in counted_peers(sim, 0))
        assert refused_owners(sim, 3) == set()
        assert [event.peer for event in sim.peers[3].events_of(events.OwnerBarred)] == [server]
        await finish_and_check(sim)

    run_virtual(main())


def test_faulty_sole_dialable_owner_commits_nothing_and_all_peers_warn(fault: OwnerFault) -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat={1, 2})
        server = sim.peers[0].id
        fault.factors[server] = 1000.0
        await asyncio.sleep(2 * ROUND_S)
        assert sim.committed(0) == 3
        assert all(
            refused_owners(sim, each) == {server} and has_warned(sim, each, "no other peer can average")
            for each in range(3)
        )
        fault.factors.clear()
        await run_more_rounds(sim, 1)
        assert is_sound(sim, 1, 4)
        await finish_and_check(sim)

    run_virtual(main())


def test_an_owner_that_hides_its_length_is_refused_but_no_record_bars_it(fault: OwnerFault) -> None:
    async def main() -> None:
        sim = await start_timed_run(3)
        (number,) = sim.peers.keys() - voting_peers(sim, 0)
        fault.factors[sim.peers[number].id] = 1000.0
        with hiding():
            await run_more_rounds(sim, 2)
        assert is_sound(sim, 0, 4)
        assert refused_owners(sim, 0) == {sim.peers[number].id}
        assert count_owned_chunks(sim, number) == 0
        assert not barred_owners(sim.decided(0, 5).value.service)
        await finish_and_check(sim)

    run_virtual(main())


def test_voters_refuse_a_leader_that_proposes_its_own_wrong_result(fault: OwnerFault) -> None:
    summary = MeanChecks.summary

    async def main() -> None:
        sim = await start_timed_run(3)
        number = victim(sim, leads=True)
        fault.factors[sim.peers[number].id] = 50.0

        async def unchecked(means, value, roster, results):
            return (
                value.lengths
                if means is round_context(sim, number).means
                else await summary(means, value, roster, results)
            )

        with hiding(), patch.object(MeanChecks, "summary", unchecked):
            await run_more_rounds(sim, 1)
        other = (number + 1) % 4
        assert is_sound(sim, other, 4)
        assert refused_owners(sim, other) == {sim.peers[number].id}
        assert any("proposed" in event.reason for event in sim.peers[other].events_of(events.OwnerRefused))
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("layout", ["regions", "cohorts"])
@pytest.mark.parametrize("spoils", ["sums", "results"])
def test_a_wrong_mean_blames_no_owner_above_or_below(layout: str, spoils: str, fault: OwnerFault) -> None:
    async def main() -> None:
        sim = Simulation(
            with_timed_rounds(make_charter(4, ceiling_s=10.0, chunk_elements=256), ROUND_S, kind="majority")
        )
        for number in range(4):
            await sim.start(number, jurisdiction="JP" if layout == "regions" and number % 2 else "DE")
        await sim.until_round(2)
        number = victim(sim, leads=False)
        fault.factors[sim.peers[number].id], fault.spoils = 50.0, {spoils}
        await wait_until(lambda: fault.struck)
        (first,) = {event.round for event in sim.peers[number].events_of(events.OwnerRefused)}
        await sim.until_round(first + 1, within_s=2 * ROUND_S + 3)
        leader = round_context(sim, 0).voter_set.ballot(sim.run_info.id, first, 1).leader
        assert sim.decided(0, first).roster.ballot.attempt == 1 or leader == sim.peers[number].id
        assert all(refused_owners(sim, each) == {sim.peers[number].id} for each in range(4))
        lost = {
            event.peer
            for peer in sim.peers.values()
            for event in peer.events_of(events.PeerLost)
            if event.role == "owner"
        }
        assert lost <= {sim.peers[number].id}
        assert barred_owners(sim.decided(0, first + 1).value.service).keys() == refused_owners(sim, 0)
        assert max(result_lengths(sim, 0, first)) < 0.2
        assert is_sound(sim, 0, first + 1)
        await finish_and_check(sim)

    with patch("swarm.reduce.group_tree.MAX_GROUP_PEERS", 2 if layout == "cohorts" else 64):
        run_virtual(main())
