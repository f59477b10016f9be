"""Tests of `sample_peers`, which chooses a few of many peers to ask."""

import itertools

from swarm.chain.voter_set import sample_peers
from swarm.identity.peer_id import PeerId

PEERS = [PeerId(f"peer{number}") for number in range(100)]
SAMPLE_SIZE = 8


def test_sample_contains_all_peers_if_there_are_no_more_than_its_size() -> None:
    few_peers = PEERS[:SAMPLE_SIZE]

    assert sample_peers(few_peers, SAMPLE_SIZE, salt="salt") == few_peers


def test_sample_depends_on_the_salt_and_eventually_covers_every_peer() -> None:
    samples = [sample_peers(PEERS, SAMPLE_SIZE, salt=f"me/{attempt}") for attempt in range(100)]

    assert all(len(set(sample)) == SAMPLE_SIZE for sample in samples)
    assert samples[0] != samples[1]
    assert set(itertools.chain.from_iterable(samples)) == set(PEERS)


def test_sample_does_not_depend_on_the_order_of_peers() -> None:
    assert sample_peers(PEERS[::-1], SAMPLE_SIZE, salt="me/0") == sample_peers(PEERS, SAMPLE_SIZE, salt="me/0")
