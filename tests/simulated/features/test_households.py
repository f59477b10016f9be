"""Tests that voters are spread over IP addresses, so that a power cut in one household does not stop the run.

In a public run, a committee of three peers votes, or of five in a large roster. With `quorum.spread`, the leader groups
the peers by address, and peers of different households are preferred. Peer 0 is the run's server.
"""

import asyncio
import dataclasses

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.chain.committee import choose_committee
from swarm.chain.position import ChainPosition, check_batch
from swarm.chain.roster import sites_of
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Quorum
from swarm.charter.needs import with_needs
from swarm.errors import ProtocolError
from swarm.round.attempts.followers import group_by_address
from tests.simulated.features.helpers import small_public_charter
from tests.simulated.swarm_helpers import ROUND_S, finish_and_check, run_more_rounds, start_timed_run, voting_peers
from tests.unit.chain.committee_rosters import roster_with_traits


def committee_charter(*, spread: bool = True) -> Charter:
    return with_needs(replace(small_public_charter(), quorum=Quorum(kind="committee", spread=spread)))


@pytest.mark.parametrize(("spread", "voters"), [(True, {0, 1, 3}), (False, {0, 1, 2})], ids=["spread", "not spread"])
def test_only_spread_voters_survive_a_power_cut_in_the_oldest_household(spread: bool, voters: set[int]) -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=2, behind_nat={2}, charter=committee_charter(spread=spread))
        household = (1, 2)
        sim.network.households = {sim.peers[number].id: 1 for number in household}
        await sim.start(3, dialable=False)
        await run_more_rounds(sim, 2)
        for _ in range(3):  # the committee stays the same, whoever leads
            await run_more_rounds(sim, 1)
            assert voting_peers(sim, 0) == voters

        for number in household:
            sim.kill(number)
        round_at_power_cut = sim.committed(0)

        if spread:
            await sim.until_round(round_at_power_cut + 5, 0, within_s=10 * ROUND_S)
        else:
            await asyncio.sleep(10 * ROUND_S)
            assert sim.committed(0) == round_at_power_cut
        await sim.finish()

    run_virtual(main())


def test_a_large_run_survives_the_loss_of_its_server_and_another_voter() -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=9, behind_nat=range(3, 10), charter=committee_charter())
        assert len(voting_peers(sim, 2)) == 5
        assert voting_peers(sim, 2) > {0, 1, 2}

        # A newcomer checks only the votes of old records, and must arrive at the same five voters.
        records = [sim.decided(2, number).record for number in range(1, sim.committed(2) + 1)]
        position, _ = check_batch(sim.run_info, ChainPosition.genesis(sim.run_info), records)
        assert len(position.voter_set.voters) == 5

        sim.kill(0)
        sim.kill(1)
        await sim.until_round(sim.committed(2) + 2, 2, 9, within_s=10 * ROUND_S)

        assert voting_peers(sim, 2) == {2}  # the only dialable peer now votes alone
        await finish_and_check(sim)

    run_virtual(main())


SERVER = "member auxiliary"
VOLUNTEER = "volunteer"


@pytest.mark.parametrize(
    ("peers", "households", "voters"),
    [
        pytest.param([SERVER, VOLUNTEER, VOLUNTEER, "nat"], [(1, 2)], [0, 1, 3], id="one voter per household"),
        pytest.param([SERVER, VOLUNTEER, "nat"], [(1, 2)], [0, 1, 2], id="no other choice"),
        pytest.param([SERVER, "member", VOLUNTEER, "nat"], [(0, 1)], [0, 2, 3], id="member's peer beside the server"),
        pytest.param(["member"] * 3 + [VOLUNTEER] * 7, [(0, 1, 2)], [0, 1, 2], id="members can fill the committee"),
        pytest.param([VOLUNTEER] * 9, [], [0, 1, 2], id="too small for five"),
        pytest.param([VOLUNTEER] * 10, [(0, 1), (2, 3)], [0, 2, 4, 5, 6], id="five in a large roster"),
        pytest.param([VOLUNTEER] * 10, [range(3, 10)], [0, 1, 2], id="too few households for five"),
        pytest.param([VOLUNTEER] * 4 + ["hours"] * 6, [], [0, 1, 2], id="too few full-time peers for five"),
        pytest.param([VOLUNTEER] * 2 + ["nat"] * 8, [], [0, 1, 2], id="too few dialable peers for five"),
    ],
)
def test_committee_is_spread_over_households(
    peers: list[str], households: list[tuple[int, ...]], voters: list[int]
) -> None:
    roster = roster_with_traits(*peers)
    roster = dataclasses.replace(roster, sites=sites_of(Run(committee_charter()), roster.participants, households))

    committee = choose_committee(roster, service=())

    assert [int(voter.peer) for voter in committee] == voters


THREE_VOLUNTEERS = roster_with_traits(VOLUNTEER, VOLUNTEER, VOLUNTEER).participants


@pytest.mark.parametrize(
    "households",
    [[()], [(0,)], [(0, 0)], [(0, 3)], [(-1, 0)], [(0, 1), (1, 2)]],
    ids=["empty", "one peer", "peer twice", "index too high", "negative index", "overlapping"],
)
def test_a_roster_with_impossible_households_is_refused(households: list[tuple[int, ...]]) -> None:
    with pytest.raises(ProtocolError, match="groups by address"):
        sites_of(Run(committee_charter()), THREE_VOLUNTEERS, households)


def test_a_roster_with_households_is_refused_if_the_charter_does_not_spread_voters() -> None:
    with pytest.raises(ProtocolError, match="groups by address"):
        sites_of(Run(committee_charter(spread=False)), THREE_VOLUNTEERS, [(0, 1)])


@pytest.mark.parametrize(
    ("leader_address", "follower_hosts", "household"),
    [
        pytest.param(
            "/ip4/11.0.0.1/tcp/1",
            ["11.0.0.2", "11.0.0.3", "::ffff:11.0.0.2", "", ""],
            (1, 3),
            id="IPv4 in IPv6 is the same, and unknown addresses are not",
        ),
        pytest.param(
            "/ip4/11.0.0.1/tcp/1",
            ["11.0.0.1", "192.168.1.7", "fe80::1%eth0", "11.0.0.2"],
            (0, 1, 2, 3),
            id="private addresses belong to a public leader",
        ),
        pytest.param(
            "/ip4/10.0.0.1/tcp/1", ["10.0.0.2", "127.0.0.1", "::1"], (0, 2, 3), id="only loopback on a private network"
        ),
        pytest.param(
            "/dns/example.org/tcp/1",
            ["2a00:1:1:1::1", "2a00:1:1:2::1", "2a00:1:1:1:9::9"],
            (1, 3),
            id="IPv6 by its first 64 bits",
        ),
    ],
)
def test_peers_are_grouped_by_ip_address(
    leader_address: str, follower_hosts: list[str], household: tuple[int, ...]
) -> None:
    """The leader is peer 0, and the followers are numbered from 1."""
    host_by_follower = {str(number): host for number, host in enumerate(follower_hosts, start=1)}

    assert group_by_address(host_by_follower, "0", [leader_address]) == (household,)
