"""Decides which shards (files of the run's shared text) this peer's trainer reads next, for `supply.py` to fetch.

The plan is a list of *turns*, each of which tells the trainer to read one shard in one epoch. It has two parts:

1. The peer's *portions*, which are the stretches of text that the commit records assign to it alone (`portions.py`).
2. *Spare* shards in a random order of the peer's own. The trainer reads those while it has no portion, for example
   because it has just joined.

Shards that no other peer could supply are left out for a while.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import filterfalse, islice

from swarm.charter.manifest import Corpus
from swarm.corpora.mailbox import Portion, ShardId, TrainerProgress, Turn
from swarm.corpora.portions import ShardQueue, shuffled
from swarm.corpora.shard_cache import ShardCache
from swarm.identity.peer_id import PeerId
from swarm.storage.tokens import Claims


class ReadingPlan:
    """Plans one peer's turns over the corpora that are open in its cache."""

    def __init__(self, run_id: str, own_peer: PeerId, cache: ShardCache) -> None:
        self._run_id = run_id
        self._own_peer = own_peer
        self._cache = cache
        self.unavailable = set[ShardId]()
        """The shards that no source had when asked. Other shards are preferred for now."""
        self._queue = ShardQueue(run_id, {})
        self._queue_inputs: tuple[list[Corpus], float] = ([], 0.0)
        """The corpora that the queue was built for, and their mixing weight."""
        self._last_head = (0, b"")
        self._spare_order = lru_cache(2)(self._shuffle_spares)  # for this epoch and the next

    def recent_readers(self, shard: ShardId) -> Sequence[PeerId]:
        """Return the last peers whose portions included a shard, which are likely to still have it."""
        return self._queue.recent_readers.get(shard, ())

    def make_turn(self, epoch: int, shard: ShardId, portion: Portion | None = None) -> Turn:
        """Return the turn that reads a shard, either as part of a portion or as a spare."""
        return Turn(epoch=epoch, shard=shard, path=str(self._cache.tokens_path(shard)), portion=portion)

    def portions(
        self, corpora: Sequence[Corpus], head: tuple[int, bytes], claims_of: Callable[[int], Claims | None]
    ) -> list[Portion]:
        """Return this peer's portions, except those that were unavailable in this round.

        Args:
            corpora: The corpora of the charter in force.
            head: The last committed round, and the digest of its record.
            claims_of: Returns the tokens that each peer has trained on in a round.
        """
        self._update_queue(corpora)
        has_reached_head = self._queue.replay_to(head, claims_of)
        portions = self._queue.portions(self._own_peer) if has_reached_head else []

        if head != self._last_head:  # Try the shards of portions again once in every round.
            self._last_head = head
            for portion in portions:
                self.unavailable.difference_update(portion.shards)
        return [portion for portion in portions if self.unavailable.isdisjoint(portion.shards)]

    def _update_queue(self, corpora: Sequence[Corpus]) -> None:
        """Rebuild the queue if the open corpora, or their share in the run's mixture of corpora, have changed."""
        opened = [corpus for corpus in corpora if corpus.digest in self._cache.folders]
        total_share = sum(corpus.share for corpus in corpora)
        if any(corpus.replay for corpus in opened):
            total_share = 1.0  # The rest may be the peer's own text, and all peers must deal the replay corpus alike.
        mixing_weight = sum(corpus.share for corpus in opened) / total_share if total_share else 1.0
        if (opened, mixing_weight) == self._queue_inputs:
            return

        # A node does not parse a corpus's manifest, so it assumes that a shard's tokens are proportional to its bytes.
        shard_tokens: dict[ShardId, int] = {}
        for corpus in opened:
            sizes = [files[0].bytes for files in self._cache.folders[corpus.digest].contents.shards]
            total_bytes = max(1, sum(sizes))
            for number, size_bytes in enumerate(sizes):
                shard_tokens[corpus.digest, number] = max(1, corpus.tokens * size_bytes // total_bytes)
        self._queue = ShardQueue(self._run_id, shard_tokens, mixing_weight)
        self._queue_inputs = (opened, mixing_weight)

    def next_turns(self, portions: Sequence[Portion], progress: TrainerProgress, mixed_shards: int) -> list[Turn]:
        """Return what the trainer should read next: its portions, and then spare shards.

        The trainer draws from `mixed_shards` shards at a time. The result covers up to twice as many, so that their
        successors are downloaded in advance.
        """
        max_shards = 2 * mixed_shards
        turns: list[Turn] = []
        planned_shards = set[ShardId]()
        for portion in portions:
            portion_turns = (self.make_turn(portion.epoch, shard, portion) for shard in portion.shards)
            unread = list(islice(filterfalse(progress.has_read, portion_turns), mixed_shards))
            with_portion = planned_shards | {turn.shard for turn in unread}
            if len(with_portion) > max_shards:
                break
            turns += unread
            planned_shards = with_portion

        spares: dict[ShardId, Turn] = {}
        for epoch, shard in self._unread_spares(progress):
            planned_shards.add(shard)
            if len(planned_shards) > max_shards:
                return [*turns, *spares.values()]
            spares.setdefault(shard, self.make_turn(epoch, shard))

        if not spares and self.unavailable:  # Every shard was unavailable, so begin again with all of them.
            self.unavailable.clear()
            return self.next_turns(portions, progress, mixed_shards)
        return [*turns, *spares.values()]

    def _unread_spares(self, progress: TrainerProgress) -> Iterator[tuple[int, ShardId]]:
        """Yield the available spare shards with their epochs, for the rest of this epoch and all of the next."""
        for epoch in (progress.epoch, progress.epoch + 1):
            skipped = set(self.unavailable)
            if epoch == progress.epoch:
                skipped.update(progress.done)
            for shard in self._spare_order(epoch, tuple(self._cache.folders)):
                if shard not in skipped:
                    yield epoch, shard

    def _shuffle_spares(self, epoch: int, digests: tuple[str, ...]) -> list[ShardId]:
        """Return this peer's own order of all shards in an epoch."""
        return shuffled(self._cache.all_shards(digests), f"{self._own_peer} {epoch}")
