"""Dividing a corpus among peers: each token is read once per epoch, even if unequal peers join and leave.

A corpus is stored in files called *shards*, and `ShardQueue` deals each peer *portions* of them. It follows the commit
records, in which every peer *claims* the number of tokens that it has trained on in a round.
"""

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

RUN_ID = "a" * 64
CORPUS_DIGEST = "c" * 64
SHARD_TOKENS = 200
SHARDS = {(CORPUS_DIGEST, number): SHARD_TOKENS for number in range(100)}


def make_claims(peers: range) -> dict[PeerId, int]:
    """Return one round's claims of these peers, which read from 1 to 10 tokens each."""
    return {PeerId(f"peer-{number}"): 1 + number % 10 for number in peers}


@pytest.mark.parametrize(
    "later_peers",
    [range(40), range(4, 44), range(44), range(36), range(40, 60)],
    ids=["no change", "four replaced", "four join", "four leave", "all replaced"],
)
def test_every_token_is_read_once_when_peers_change_in_the_middle(later_peers: range) -> None:
    change_round = 45
    queue = ShardQueue(RUN_ID, SHARDS)
    first_epoch_reads = np.zeros((len(SHARDS), SHARD_TOKENS), int)
    positions = {}

    for round_number in range(200):
        claims = make_claims(range(40) if round_number < change_round else later_peers)
        for peer, tokens_to_read in claims.items():
            for portion in queue.portions(peer):
                start = positions.get((peer, portion), portion.start)
                stop = min(portion.stop, start + tokens_to_read)
                positions[peer, portion] = stop
                tokens_to_read -= stop - start
                (shard_id,) = portion.shards
                _, shard_number = shard_id
                if portion.epoch == 0:
                    first_epoch_reads[shard_number, start:stop] += 1
            if round_number not in (0, change_round):
                assert tokens_to_read == 0, "only a newcomer runs out of portions"
        queue.deal(claims)

    assert (first_epoch_reads == 1).all()


@LONG
def test_real_supplies_and_samplers_leave_little_unread(tmp_path: Path) -> None:
    reads_by_shard_and_token = run_virtual(count_reads(tmp_path, *SWARMS["3 unequal PCs"]))

    assert reads_by_shard_and_token.any(axis=1).all(), "every shard is read"
    assert (reads_by_shard_and_token == 0).mean() < 0.03


def test_real_records_are_followed_up_to_a_missing_one() -> None:
    run = Run(small_charter())
    first, second, third = make_chain(run, 3)
    queue = ShardQueue(RUN_ID, dict.fromkeys(SHARDS, 10**6))
    records = {1: first.record, 3: third.record}
    claims_of_round = partial(read_claims, run.charter, records.get)

    assert not queue.replay_to((3, third.digest), claims_of_round)

    records[2] = second.record
    assert queue.replay_to((3, third.digest), claims_of_round)
    assert all(queue.portions(peer) for peer in run.charter.genesis.peers)


def replay_history(queue: ShardQueue, name: bytes, *, peers: range, rounds: int) -> bool:
    """Replay made-up records, whose digests are `name` repeated once for each round."""

    def claims_of_round(number: int) -> Claims:
        return Claims(make_claims(peers), name * number, name * (number - 1))

    return queue.replay_to((rounds, name * rounds), claims_of_round)


@pytest.mark.parametrize("rounds", [20, 30, 40])
def test_after_a_rollback_a_peer_agrees_with_a_newcomer(rounds: int) -> None:
    veteran = ShardQueue(RUN_ID, SHARDS)
    newcomer = ShardQueue(RUN_ID, SHARDS)
    assert replay_history(veteran, b"a", peers=range(9), rounds=30)

    # The veteran may need one call to notice that its history was replaced, and another to replay the new one.
    for queue in (veteran, veteran, newcomer):
        replay_history(queue, b"b", peers=range(5), rounds=rounds)

    for peer in make_claims(range(5)):
        assert newcomer.portions(peer)
        assert veteran.portions(peer) == newcomer.portions(peer)


def test_a_corpus_is_read_at_the_pace_of_its_share() -> None:
    queue = ShardQueue(RUN_ID, SHARDS, mixing_weight=0.25)
    peer = PeerId("alone")

    # A quarter of these 200,000 tokens are two and a half times the corpus.
    for _ in range(250):
        queue.deal({peer: 800})

    assert {portion.epoch for portion in queue.portions(peer)} == {2}
