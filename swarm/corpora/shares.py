"""Shares the shards of an epoch out to the peers. All peers compute the same shares from the last roster.

A shard belongs to the peer with the highest hash of run, epoch, shard and peer (rendezvous hashing, Thaler and
Ravishankar 1998). So every shard has one owner in an epoch, and all shares are about equal. A peer that comes or goes
moves only the shards that it gets or leaves.

A peer trains first on its shards with the highest hashes. A newcomer takes over shards with low hashes. Their old
owners have mostly not reached those yet, so few shards are trained on twice.

Shapes: S shards, P peers.
"""

from collections.abc import Sequence, Set

import blake3
import numpy as np
from numpy.typing import NDArray

from swarm.corpora.mailbox import ShardId, Trained
from swarm.identity.peer_id import PeerId

_MOST_AT_ONCE = 2**22
"""Hashes that are in memory at the same time."""


def owned(run_id: str, epoch: int, shards: Sequence[ShardId], peers: Sequence[PeerId], me: PeerId) -> list[ShardId]:
    """The shards that `me` owns in an epoch, in the order in which to train on them.

    Args:
        peers: the last roster, in any order; `me` is added if it is missing.
    """
    everybody = sorted({*peers, me})
    mine, scores = _owners(run_id, epoch, shards, everybody)
    found = np.flatnonzero(mine == everybody.index(me))
    return [shards[int(number)] for number in found[np.argsort(scores[found])[::-1]]]


def owner(run_id: str, epoch: int, shard: ShardId, peers: Sequence[PeerId]) -> PeerId:
    everybody = sorted(peers)
    return everybody[int(_owners(run_id, epoch, [shard], everybody)[0][0])]


def _owners(
    run_id: str, epoch: int, shards: Sequence[ShardId], peers: Sequence[PeerId]
) -> tuple[NDArray[np.int64], NDArray[np.uint64]]:
    """The place of each shard's owner among the peers, and the owner's hash; both [S]."""
    shards_S = np.array([_hash(f"{corpus} {number}") for corpus, number in shards], np.uint64)
    peers_P = np.array([_hash(f"{run_id} {epoch} {peer}") for peer in peers], np.uint64)
    owners_S, best_S = np.empty(len(shards), np.int64), np.empty(len(shards), np.uint64)
    step = max(1, _MOST_AT_ONCE // len(peers))
    for start in range(0, len(shards), step):
        scores_sP = _mixed(shards_S[start : start + step, None] ^ peers_P)
        owners_S[start : start + step] = scores_sP.argmax(axis=1)
        best_S[start : start + step] = scores_sP.max(axis=1)
    return owners_S, best_S


def _hash(text: str) -> int:
    return int.from_bytes(blake3.blake3(text.encode()).digest()[:8])


def _mixed(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Mixes each value, so that every bit depends on all its bits (the last steps of SplitMix64)."""
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)  # wraps around, as it should
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return values ^ (values >> np.uint64(31))


class ShardAssignment:
    """Deals one peer its shares, epoch by epoch, while other peers come and go.

    When a peer leaves in the middle of an epoch, its share falls to the others. It has trained on the first shards
    already, but no record says on how many. So each other peer assumes that it was as far as itself. After a restart,
    shards of peers that left before it count as not trained on.
    """

    def __init__(self, run_id: str, me: PeerId) -> None:
        self._run_id = run_id
        self._me = me
        self._shards: Sequence[ShardId] = ()
        self._peers: tuple[PeerId, ...] = ()
        self._shares: dict[int, list[ShardId]] = {}
        self._settled: tuple[int, set[ShardId]] = 0, set()
        """An epoch, and the shards that count as trained on in it by peers that have left."""

    def deal(self, shards: Sequence[ShardId], peers: Sequence[PeerId], trained: Trained) -> None:
        """Takes note of all shards and of the peers that share them.

        Args:
            peers: the last roster.
            trained: how far this peer is.
        """
        if self._settled[0] != trained.epoch:
            self._settled = trained.epoch, set()
        if (shards, tuple(peers)) == (self._shards, self._peers):
            return
        if shards == self._shards:
            self._settle(set(self._peers) - set(peers) - {self._me}, trained)
        self._shards, self._peers, self._shares = shards, tuple(peers), {}

    def share(self, epoch: int) -> list[ShardId]:
        """This peer's shards in an epoch, in the order in which to train on them."""
        if epoch not in self._shares:
            self._shares[epoch] = self._owned(epoch, self._me)
        settled = self._settled[1] if epoch == self._settled[0] else ()
        return [shard for shard in self._shares[epoch] if shard not in settled]

    def _settle(self, gone: Set[PeerId], trained: Trained) -> None:
        mine = self._owned(trained.epoch, self._me)
        part = len({*mine} & {*trained.done}) / max(1, len(mine))
        for peer in gone:
            theirs = self._owned(trained.epoch, peer)
            self._settled[1].update(theirs[: int(part * len(theirs))])

    def _owned(self, epoch: int, peer: PeerId) -> list[ShardId]:
        return owned(self._run_id, epoch, self._shards, self._peers, peer)
