"""Tests of `Followers`, the leader's registry of joined peers: how long joining took, and when waiting starts."""

from swarm.chain.participant import Participant
from swarm.chain.run import Run
from swarm.net import wire
from swarm.round.followers import FollowerConnection, Followers
from tests.simulation import peer_identity
from tests.unit.chain.samples import initial_head, make_join, small_charter

RUN = Run(small_charter())
BALLOT = wire.Ballot(1, peer_identity(0).peer_id)


def guest(number: int) -> FollowerConnection:
    identity = peer_identity(number)
    join = make_join(RUN, initial_head(RUN), identity, BALLOT)
    participant = Participant(identity.peer_id, "m0", "eu", contributes=True, dialable=True, tokens=0)
    return FollowerConnection(None, wire.seal(identity, join), join, participant)  # pyright: ignore[reportArgumentType]


def test_join_spread_runs_from_the_first_join_to_the_last() -> None:
    followers = Followers()
    assert followers.join_spread_s(1, BALLOT, 7.0, 0.0) == 0.0
    followers.add(guest(1), 10.0)
    followers.add(guest(2), 12.5)
    assert followers.join_spread_s(1, BALLOT, 11.0, 0.0) == 2.5
    assert followers.join_spread_s(1, BALLOT, 9.0, 0.0) == 3.5
    assert followers.join_spread_s(1, BALLOT, 20.0, 0.0) == 10.0


def test_early_arrival_does_not_add_to_the_join_spread() -> None:
    followers = Followers()
    followers.add(guest(1), 10.0)
    followers.add(guest(2), 312.5)
    assert followers.join_spread_s(1, BALLOT, 311.0, 310.0) == 2.5
    assert followers.join_spread_s(1, BALLOT, 11.0, 400.0) == 0.0


def test_rejoining_peer_is_not_counted_as_late() -> None:
    followers = Followers()
    followers.add(guest(1), 10.0)
    followers.add(guest(1), 40.0)
    assert followers.join_spread_s(1, BALLOT, 10.0, 0.0) == 0.0


def test_waiting_starts_when_the_required_number_of_voting_peers_have_joined() -> None:
    followers = Followers()
    voting_peers = {peer_identity(number).peer_id for number in (1, 2, 3)}
    assert followers.waiting_since_s(1, BALLOT, voting_peers, 1) is None
    assert followers.add(guest(9), 5.0)
    assert followers.waiting_since_s(1, BALLOT, voting_peers, 1) is None, "a newcomer starts no clock"
    assert followers.add(guest(1), 10.0)
    assert followers.add(guest(2), 12.5)
    assert not followers.add(guest(2), 13.0)
    assert followers.waiting_since_s(1, BALLOT, voting_peers, 1) == 10.0
    assert followers.waiting_since_s(1, BALLOT, voting_peers, 2) == 12.5
    assert followers.waiting_since_s(1, BALLOT, voting_peers, 3) is None


def test_waiting_has_not_started_if_all_followers_have_left() -> None:
    followers = Followers()
    follower = guest(1)
    followers.add(follower, 10.0)
    follower.is_lost = True
    assert followers.waiting_since_s(1, BALLOT, {follower.peer}, 1) is None


def test_reconnecting_follower_replaces_its_earlier_connection() -> None:
    followers = Followers()
    first = guest(1)
    second = guest(1)
    followers.add(first, 10.0)
    followers.add(second, 11.0)
    assert followers.connected(1, BALLOT) == [second]
    assert (first.is_dismissed, second.is_dismissed) == (True, False)
