"""Tests of the forwarding tree through which followers fetch a leader's frames."""

from collections import Counter

import pytest

from swarm.identity.peer_id import PeerId
from swarm.round.broadcast import FAN_OUT, MAX_HOLDERS, holders_for

LEADER = PeerId("leader")


def guests(dialable: int, others: int) -> tuple[list[PeerId], list[PeerId]]:
    return [PeerId(f"f{n}") for n in range(dialable)], [PeerId(f"l{n}") for n in range(others)]


@pytest.mark.parametrize("peers", [50, 1000, 4096])
def test_copies_sent_per_peer_stay_bounded_as_the_run_grows(peers: int) -> None:
    forwarders, leaves = guests(peers // 5, peers - peers // 5)
    found = holders_for(LEADER, forwarders, leaves)
    assert {*forwarders, *leaves} - found.keys() == set(forwarders[:FAN_OUT])
    assert max(Counter(asked[0] for asked in found.values()).values()) <= FAN_OUT + 5
    place = {peer: number for number, peer in enumerate((LEADER, *forwarders, *leaves))}
    for peer, asked in found.items():
        assert asked[-1] == LEADER
        assert len(asked) <= MAX_HOLDERS
        assert all(place[holder] < place[peer] for holder in asked)
        assert set(asked[:-1]) <= set(forwarders)


def test_if_half_of_the_forwarders_fail_the_others_share_their_children() -> None:
    forwarders, leaves = guests(200, 800)
    bad = set(forwarders[::2])
    asked = holders_for(LEADER, forwarders, leaves).values()
    copies = Counter(next(holder for holder in each if holder not in bad) for each in asked)
    assert max(copies.values()) < 50
    assert copies[LEADER] < 20


@pytest.mark.parametrize(("dialable", "from_leader"), [(0, 60), (1, 31), (3, 18)])
def test_a_leader_with_few_forwarders_takes_its_share(dialable: int, from_leader: int) -> None:
    assert dialable + 60 - len(holders_for(LEADER, *guests(dialable, 60))) == from_leader
