"""Tests that quorums count members and not peers, so a member gains no power by issuing more passports."""

from swarm import events
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.chaos.slow_trainers import sleep_with_slow_trainers
from tests.simulated.swarm_helpers import (
    finish_and_check,
    in_virtual_time,
    partition,
    start_peers,
    start_swarm,
    wait_until,
)

# In a simulation with three members, peer n belongs to member n mod 3.
PEERS_OF_LARGE_MEMBER = (0, 3, 6, 9)
PEERS_OF_TWO_SMALL_MEMBERS = (1, 2)


@in_virtual_time
async def test_member_with_most_peers_is_no_quorum_but_two_small_members_are() -> None:
    charter = change_charter(consortium_charter(3, members=3, ceiling_s=6.0), genesis={"members": ("m0", "m1", "m2")})
    sim = await start_swarm(charter, seed=2, until_round=1)
    await start_peers(sim, PEERS_OF_LARGE_MEMBER[1:])

    def has_round_with_all_peers() -> bool:
        return any(len(commit.peers) == len(sim.peers) for commit in sim.peers[1].events_of(events.RoundCommitted))

    await wait_until(has_round_with_all_peers, every_s=0.05, within_s=60)

    partition(sim, PEERS_OF_LARGE_MEMBER, PEERS_OF_TWO_SMALL_MEMBERS)
    last_shared_round = max(sim.committed(number) for number in PEERS_OF_LARGE_MEMBER)
    await sleep_with_slow_trainers(sim, 40, training_s=6.0)

    for number in PEERS_OF_LARGE_MEMBER:
        assert sim.committed(number) <= last_shared_round
    for number in PEERS_OF_TWO_SMALL_MEMBERS:
        assert sim.committed(number) > last_shared_round + 2
    # The large member reports that it has one vote, and needs more than half of three.
    partition_report = sim.peers[0].events_of(events.IslandBegan)[-1]
    assert partition_report.present == 1
    assert partition_report.needed == 1.5

    sim.network.heal()
    await sim.until_round(max(sim.committed(number) for number in PEERS_OF_TWO_SMALL_MEMBERS) + 2, within_s=60)
    await finish_and_check(sim)
