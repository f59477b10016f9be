"""Tests of the tree through which followers fetch a leader's large messages.

Dialable followers are forwarders, and the others are leaves. `holders_for` gives each follower its holders, the peers
that it asks in turn for a copy. A follower without holders gets its copy directly from the leader.
"""

from collections import Counter

import pytest

from swarm.identity.peer_id import PeerId
from swarm.round.attempts.broadcast import FAN_OUT, MAX_HOLDERS, holders_for

LEADER = PeerId("leader")


def make_peers(kind: str, count: int) -> list[PeerId]:
    return [PeerId(f"{kind}{number}") for number in range(count)]


@pytest.mark.parametrize("peers", [50, 1000, 4096])
def test_copies_sent_per_peer_stay_bounded_as_the_run_grows(peers: int) -> None:
    forwarders = make_peers("f", peers // 5)
    leaves = make_peers("l", peers - len(forwarders))

    holders_by_peer = holders_for(LEADER, forwarders, leaves)

    served_by_leader = {*forwarders, *leaves} - holders_by_peer.keys()
    assert served_by_leader == set(forwarders[:FAN_OUT])
    copies_by_holder = Counter(holders[0] for holders in holders_by_peer.values())
    assert max(copies_by_holder.values()) <= FAN_OUT + 5  # each forwarder also serves its share of the leaves

    position = {peer: index for index, peer in enumerate([LEADER, *forwarders, *leaves])}
    for peer, holders in holders_by_peer.items():
        assert len(holders) <= MAX_HOLDERS
        assert set(holders[:-1]) <= set(forwarders)
        assert holders[-1] == LEADER
        # Peers ask only earlier ones, so nobody waits in a cycle.
        assert all(position[holder] < position[peer] for holder in holders)


def test_if_half_of_the_forwarders_fail_the_others_share_their_children() -> None:
    forwarders = make_peers("f", 200)
    failed = set(forwarders[::2])

    copies_by_holder = Counter[PeerId]()
    for holders in holders_for(LEADER, forwarders, leaves=make_peers("l", 800)).values():
        live_holders = [holder for holder in holders if holder not in failed]
        copies_by_holder[live_holders[0]] += 1

    assert max(copies_by_holder.values()) < 50
    assert copies_by_holder[LEADER] < 20


@pytest.mark.parametrize(("forwarders", "leaves_of_leader"), [(0, 60), (1, 30), (3, 15)])
def test_a_leader_with_few_forwarders_serves_them_and_an_equal_share_of_the_leaves(
    forwarders: int, leaves_of_leader: int
) -> None:
    leaves = 60

    holders_by_peer = holders_for(LEADER, make_peers("f", forwarders), make_peers("l", leaves))

    served_by_leader = forwarders + leaves - len(holders_by_peer)
    assert served_by_leader == forwarders + leaves_of_leader
