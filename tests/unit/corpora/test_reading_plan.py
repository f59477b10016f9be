"""Dividing a corpus among peers: each token is read once per epoch, even if unequal peers join and leave."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.corpora.portions import ShardQueue
from swarm.identity.peer_id import PeerId
from swarm.storage.tokens import Claims, read_claims
from tests.lab.epochs import SWARMS, count_reads
from tests.long import LONG
from tests.unit.chain.samples import make_chain, small_charter

RUN = "a" * 64
SHARD_TOKENS = 200
SHARDS = {("c" * 64, number): SHARD_TOKENS for number in range(100)}


def people(first: int, last: int) -> dict[PeerId, int]:
    return {PeerId(f"peer-{number}"): 1 + number % 10 for number in range(first, last)}


@pytest.mark.parametrize("after", [people(0, 40), people(4, 44), people(0, 44), people(0, 36), people(40, 60)])
def test_every_token_is_read_once_when_peers_change_in_the_middle(after: dict[PeerId, int]) -> None:
    queue = ShardQueue(RUN, SHARDS)
    reads_ST = np.zeros((len(SHARDS), SHARD_TOKENS), int)
    places = {}
    for number in range(200):
        claims = people(0, 40) if number < 45 else after
        for peer, left in claims.items():
            for portion in queue.portions(peer):
                start = places.get((peer, portion), portion.start)
                stop = places[peer, portion] = min(portion.stop, start + left)
                ((_, shard),) = portion.shards
                reads_ST[shard, start:stop] += portion.epoch == 0
                left -= stop - start
            assert not left or number in (0, 45), "only a newcomer reads spare shards"
        queue.deal(claims)
    assert (reads_ST == 1).all()


@LONG
def test_real_supplies_and_samplers_leave_little_unread(tmp_path: Path) -> None:
    reads_ST = run_virtual(count_reads(tmp_path, *SWARMS["3 unequal PCs"]))
    assert reads_ST.any(axis=1).all()
    assert (reads_ST == 0).mean() < 0.03


def test_real_records_are_followed_up_to_a_missing_one() -> None:
    run = Run(small_charter())
    chain = make_chain(run, 3)
    queue = ShardQueue(RUN, dict.fromkeys(SHARDS, 10**6))
    records = {1: chain[0].record, 3: chain[2].record}
    head = (3, chain[2].digest)
    claims_of = partial(read_claims, run.charter, records.get)
    assert not queue.replay_to(head, claims_of)
    records[2] = chain[1].record
    assert queue.replay_to(head, claims_of)
    assert all(map(queue.portions, run.charter.genesis.peers))


@pytest.mark.parametrize("rounds", [20, 30, 40])
def test_after_a_rollback_a_peer_agrees_with_a_newcomer(rounds: int) -> None:
    def record(name: str, peers: int, number: int) -> Claims:
        return Claims(people(0, peers), name.encode() * number, name.encode() * (number - 1))

    old = ShardQueue(RUN, SHARDS)
    new = ShardQueue(RUN, SHARDS)
    assert old.replay_to((30, b"a" * 30), partial(record, "a", 9))
    for queue in (old, old, new):
        queue.replay_to((rounds, b"b" * rounds), partial(record, "b", 5))
    assert all(old.portions(peer) == new.portions(peer) != [] for peer in people(0, 5))


def test_a_corpus_is_read_at_the_pace_of_its_share() -> None:
    queue = ShardQueue(RUN, SHARDS, mixing_weight=0.25)
    peer = PeerId("alone")
    for _ in range(250):
        queue.deal({peer: 800})
    assert {portion.epoch for portion in queue.portions(peer)} == {2}
