"""Tests of `Followers`, the leader's registry of the peers that have joined its attempt.

The join spread is the time from the first join to the last, including the leader's own. The leader learns from it how
long to wait for late peers, and starts that wait once enough voting peers have joined.
"""

from swarm.chain.participant import Participant
from swarm.chain.run import Run
from swarm.net import wire
from swarm.round.attempts.followers import FollowerConnection, Followers
from tests.simulation import peer_identity
from tests.unit.chain.samples import initial_head, make_join, small_charter

RUN = Run(small_charter())
ROUND = 1
BALLOT = wire.Ballot(attempt=1, leader=peer_identity(0).peer_id)


def make_follower(number: int) -> FollowerConnection:
    identity = peer_identity(number)
    join = make_join(RUN, initial_head(RUN), identity, BALLOT)
    participant = Participant(identity.peer_id, "m0", "eu", contributes=True, dialable=True, tokens=0)
    return FollowerConnection(None, wire.seal(identity, join), join, participant)  # pyright: ignore[reportArgumentType]


def test_leader_alone_has_no_join_spread() -> None:
    assert Followers().join_spread_s(ROUND, BALLOT, leader_s=7.0, not_before_s=0.0) == 0.0


def test_join_spread_runs_from_the_first_join_to_the_last() -> None:
    followers = Followers()

    followers.add(make_follower(1), now_s=10.0)
    followers.add(make_follower(2), now_s=12.5)

    assert followers.join_spread_s(ROUND, BALLOT, leader_s=11.0, not_before_s=0.0) == 12.5 - 10.0
    assert followers.join_spread_s(ROUND, BALLOT, leader_s=9.0, not_before_s=0.0) == 12.5 - 9.0
    assert followers.join_spread_s(ROUND, BALLOT, leader_s=20.0, not_before_s=0.0) == 20.0 - 10.0


def test_early_arrival_does_not_add_to_the_join_spread() -> None:
    followers = Followers()

    followers.add(make_follower(1), now_s=10.0)
    followers.add(make_follower(2), now_s=312.5)

    assert followers.join_spread_s(ROUND, BALLOT, leader_s=311.0, not_before_s=310.0) == 312.5 - 310.0
    assert followers.join_spread_s(ROUND, BALLOT, leader_s=11.0, not_before_s=400.0) == 0.0


def test_rejoining_peer_is_not_counted_as_late() -> None:
    followers = Followers()

    followers.add(make_follower(1), now_s=10.0)
    followers.add(make_follower(1), now_s=40.0)

    assert followers.join_spread_s(ROUND, BALLOT, leader_s=10.0, not_before_s=0.0) == 0.0


def test_waiting_starts_when_the_required_number_of_voting_peers_have_joined() -> None:
    followers = Followers()
    voting_peers = {peer_identity(number).peer_id for number in (1, 2, 3)}
    assert followers.waiting_since_s(ROUND, BALLOT, voting_peers, count=1) is None

    # Peer 9 is a newcomer without a vote, so it starts no clock.
    assert followers.add(make_follower(9), now_s=5.0)
    assert followers.waiting_since_s(ROUND, BALLOT, voting_peers, count=1) is None

    # `add` returns whether the peer is new.
    assert followers.add(make_follower(1), now_s=10.0)
    assert followers.add(make_follower(2), now_s=12.5)
    assert not followers.add(make_follower(2), now_s=13.0)
    assert followers.waiting_since_s(ROUND, BALLOT, voting_peers, count=1) == 10.0
    assert followers.waiting_since_s(ROUND, BALLOT, voting_peers, count=2) == 12.5
    assert followers.waiting_since_s(ROUND, BALLOT, voting_peers, count=3) is None


def test_waiting_has_not_started_if_all_followers_have_left() -> None:
    followers = Followers()
    follower = make_follower(1)
    followers.add(follower, now_s=10.0)

    follower.is_lost = True

    assert followers.waiting_since_s(ROUND, BALLOT, {follower.peer}, count=1) is None


def test_reconnecting_follower_replaces_its_earlier_connection() -> None:
    followers = Followers()
    first_connection = make_follower(1)
    second_connection = make_follower(1)

    followers.add(first_connection, now_s=10.0)
    followers.add(second_connection, now_s=11.0)

    assert followers.connected(ROUND, BALLOT) == [second_connection]
    assert first_connection.is_dismissed
    assert not second_connection.is_dismissed
