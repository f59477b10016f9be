"""Tests of `sample_peers`, which chooses a few of many peers to ask."""

from swarm.chain.voter_set import sample_peers
from swarm.identity.peer_id import PeerId

PEERS = [PeerId(f"peer{number}") for number in range(100)]


def test_sample_contains_all_peers_if_there_are_no_more_than_its_size() -> None:
    assert sample_peers(PEERS[:8], 8, "salt") == PEERS[:8]


def test_sample_depends_on_the_salt_and_eventually_covers_every_peer() -> None:
    drawn = [sample_peers(PEERS, 8, f"me/{attempt}") for attempt in range(100)]
    assert all(len(set(few)) == 8 for few in drawn)
    assert drawn[0] != drawn[1]
    assert {peer for few in drawn for peer in few} == set(PEERS)
    assert sample_peers(list(reversed(PEERS)), 8, "me/0") == drawn[0]
