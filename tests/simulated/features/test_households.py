"""Tests that voters are spread over IP addresses, so that a power cut in one household does not stop the run."""

import asyncio
import dataclasses

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm.chain.committee import choose_committee
from swarm.chain.roster import sites_of
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Quorum
from swarm.charter.needs import with_needs
from swarm.errors import ProtocolError
from swarm.round.followers import group_by_address
from tests.simulated.swarm_helpers import ROUND_S, finish_and_check, run_more_rounds, start_timed_run, voting_peers
from tests.simulation import REGIONS, make_charter, with_timed_rounds
from tests.unit.chain.committee_rosters import roster_with_traits


def charter(*, spread: bool = True) -> Charter:
    made = with_timed_rounds(make_charter(1, ceiling_s=10.0, regions=REGIONS[:1]), ROUND_S)
    return with_needs(replace(made, quorum=Quorum(kind="committee", spread=spread)))


@pytest.mark.parametrize("spread", [True, False])
def test_spread_voters_survive_a_power_cut_in_the_oldest_household(spread: bool) -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat={2}, charter=charter(spread=spread))
        sim.network.households = {sim.peers[number].id: 1 for number in (1, 2)}
        await sim.start(3, dialable=False)
        await run_more_rounds(sim, 2)
        for _ in range(3):  # under either leader
            await run_more_rounds(sim, 1)
            assert voting_peers(sim, 0) == {0, 1, 3 if spread else 2}
        sim.kill(1)
        sim.kill(2)
        before = sim.committed(0)
        await asyncio.sleep(10 * ROUND_S)
        assert sim.committed(0) >= before + 5 if spread else sim.committed(0) == before
        await sim.finish()

    with memoised():
        run_virtual(main())


def test_a_large_run_survives_the_loss_of_its_server_and_another_voter() -> None:
    async def main() -> None:
        sim = await start_timed_run(9, behind_nat=range(3, 10), charter=charter())
        assert len(voting_peers(sim, 2)) == 5
        assert voting_peers(sim, 2) > {0, 1, 2}
        sim.kill(0)
        sim.kill(1)
        await sim.until_round(sim.committed(2) + 2, 2, 9, within_s=10 * ROUND_S)
        assert voting_peers(sim, 2) == {2}
        await finish_and_check(sim)

    with memoised():
        run_virtual(main())


@pytest.mark.parametrize(
    ("kinds", "groups", "chosen"),
    [
        (["member auxiliary", "", "", "nat"], [(1, 2)], "013"),
        (["member auxiliary", "", "nat"], [(1, 2)], "012"),
        (["member auxiliary", "member", "", "nat"], [(0, 1)], "023"),
        (["member"] * 3 + [""] * 7, [(0, 1, 2)], "012"),
        ([""] * 9, [], "012"),
        ([""] * 10, [(0, 1), (2, 3)], "02456"),
        ([""] * 10, [range(3, 10)], "012"),
        ([""] * 4 + ["hours"] * 6, [], "012"),
        ([""] * 2 + ["nat"] * 8, [], "012"),
    ],
)
def test_committee_is_spread_over_households(kinds: list[str], groups: list[tuple[int, ...]], chosen: str) -> None:
    roster = roster_with_traits(*kinds)
    roster = dataclasses.replace(roster, sites=sites_of(Run(charter()), roster.participants, groups))
    assert "".join(participant.peer for participant in choose_committee(roster, ())) == chosen


@pytest.mark.parametrize("groups", [[()], [(0,)], [(0, 0)], [(0, 3)], [(-1, 0)], [(0, 1), (1, 2)], None])
def test_a_roster_with_impossible_groups_is_refused(groups: list[tuple[int, ...]] | None) -> None:
    with pytest.raises(ProtocolError, match="groups by address"):
        sites_of(
            Run(charter(spread=groups is not None)), roster_with_traits("", "", "").participants, groups or [(0, 1)]
        )


@pytest.mark.parametrize(
    ("own", "hosts", "groups"),
    [
        ("/ip4/11.0.0.1/tcp/1", ["11.0.0.2", "11.0.0.3", "::ffff:11.0.0.2", "", ""], ((1, 3),)),
        ("/ip4/11.0.0.1/tcp/1", ["11.0.0.1", "192.168.1.7", "fe80::1%eth0", "11.0.0.2"], ((0, 1, 2, 3),)),
        ("/ip4/10.0.0.1/tcp/1", ["10.0.0.2", "127.0.0.1", "::1"], ((0, 2, 3),)),
        ("/dns/example.org/tcp/1", ["2a00:1:1:1::1", "2a00:1:1:2::1", "2a00:1:1:1:9::9"], ((1, 3),)),
    ],
)
def test_peers_are_grouped_by_ip_address(own: str, hosts: list[str], groups: tuple[tuple[int, ...], ...]) -> None:
    assert group_by_address({str(number): host for number, host in enumerate(hosts, 1)}, "0", [own]) == groups
