"""Shards among peers: one owner each, equal shares, and few repeats when peers change in the middle of an epoch."""

from collections import Counter

import pytest

from swarm.corpora.mailbox import ShardId, Trained
from swarm.corpora.shares import ShardAssignment, owned, owner
from swarm.identity.peer_id import PeerId
from tests.long import LONG

RUN = "a" * 64
SHARDS: list[ShardId] = [("c" * 64, number) for number in range(4000)]


def people(first: int, last: int) -> list[PeerId]:
    return [PeerId(f"peer-{number}") for number in range(first, last)]


def test_every_shard_has_one_owner_and_shares_are_equal() -> None:
    peers = people(0, 20)
    for epoch in range(3):
        shares = {peer: owned(RUN, epoch, SHARDS, peers[::-1], peer) for peer in peers}
        assert sorted(shard for share in shares.values() for shard in share) == SHARDS
        assert all(140 <= len(share) <= 260 for share in shares.values())
        assert all(owner(RUN, epoch, share[0], peers) == peer for peer, share in shares.items())


def test_another_epoch_and_another_run_deal_anew() -> None:
    peers = people(0, 10)
    first = set(owned(RUN, 0, SHARDS, peers, peers[0]))
    for run_id, epoch in ((RUN, 1), ("b" * 64, 0)):
        again = set(owned(run_id, epoch, SHARDS, peers, peers[0]))
        assert len(first & again) < 0.2 * len(first)


def test_a_newcomer_counts_before_a_roster_names_it() -> None:
    assert owned(RUN, 0, SHARDS, people(0, 4), PeerId("new"))
    assert owned(RUN, 0, SHARDS[:1], (), PeerId("alone")) == SHARDS[:1]


@pytest.mark.parametrize(
    ("after", "most"),
    [
        (people(0, 40), 0),
        (people(2, 42), 0.02),
        (people(4, 44), 0.03),
        (people(0, 44), 0.02),
        (people(0, 36), 0.002),
    ],
    ids=["steady", "a tenth changes", "a tenth goes and a tenth comes", "a tenth comes", "a tenth leaves"],
)
@LONG
def test_little_is_trained_on_twice_when_peers_change_in_the_middle(after: list[PeerId], most: float) -> None:
    before = people(0, 40)
    trained = Counter[ShardId]()
    dealers = {peer: ShardAssignment(RUN, peer) for peer in {*before, *after}}
    done = dict.fromkeys(dealers, Trained())
    for peer in before:
        dealers[peer].deal(SHARDS, before, done[peer])
        share = dealers[peer].share(0)
        done[peer] = Trained(done=tuple(share[: len(share) // 2]))
        trained.update(done[peer].done)
    for peer in after:
        dealers[peer].deal(SHARDS, after, done[peer])
        trained.update(shard for shard in dealers[peer].share(0) if shard not in done[peer].done)
    repeated = sum(count - 1 for count in trained.values()) / len(SHARDS)
    missed = 1 - len(trained) / len(SHARDS)
    assert repeated <= most and missed <= 0.002, (repeated, missed)
