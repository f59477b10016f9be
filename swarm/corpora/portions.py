"""Deals a run's text out to its peers, so that together they read each token once per epoch, whatever their speeds.

The text is stored in files called shards, which repeat in a fixed order as an endless queue. Each peer is dealt
*portions* from its front. A portion is the range from token `start` to token `stop` of a few shards that are shuffled
together. For example, two shards with 1,000 tokens between them may be dealt as the portions 0-400 and 400-1,000.

The commit records state how many tokens each peer has trained on (its *claim*), and therefore how far it has read. A
peer that is about to run out gets the next portion, and when a peer leaves, its unread text returns to the front of the
queue. A peer without a portion reads *spare* shards of its own choice, which the queue does not track.

Every peer replays the same records, so all agree on the portions without exchanging a message. No round depends on that
agreement.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import blake3
from msgspec.structs import replace

from swarm.corpora.mailbox import Portion, ShardId
from swarm.identity.peer_id import PeerId
from swarm.storage.tokens import Claims

MAX_MIXED_SHARDS = 4
"""The most shards that a trainer draws from at the same time, so that its batches mix several texts."""
_SHARDS_IN_USE = 2 * MAX_MIXED_SHARDS
"""About this many shards should be read at once in the whole swarm, whose averaged updates mix them."""
_PORTIONS_PER_EPOCH = 8
"""Into how many portions a peer's text of one epoch is cut. With larger portions, some peers would be far into the next
epoch before others had finished this one."""
_RESERVE_ROUNDS = 4
"""The rounds of text that a peer has in reserve. Its trainer is up to two rounds ahead of the records, and its node
needs time to download."""
_MIN_RESERVE_DIVISOR = 8
"""However short the rounds are, the reserve is at least a portion or an average shard divided by this."""
_DEPARTED_AFTER_ROUNDS = 16
"""A peer that has contributed no tokens for this many rounds counts as having left."""
_MAX_PORTIONS_PER_PEER = 16
_RECORDS_AT_ONCE = 2000
"""A newcomer replays a long chain in parts of this size, so that its trainer gets text in the meantime."""


def shuffled(shards: Iterable[ShardId], key: str) -> list[ShardId]:
    """Return the shards in a pseudo-random order that depends only on `key`, and so is the same on every machine."""

    def rank(shard: ShardId) -> bytes:
        corpus, number = shard
        return blake3.blake3(f"{key} {corpus} {number}".encode()).digest()

    return sorted(shards, key=rank)


@dataclass
class _Reader:
    """One peer's portions, and how far it has read them according to the records."""

    unfinished: deque[Portion] = field(default_factory=deque)
    read_tokens: int = 0
    """The tokens that it has read of the first unfinished portion."""
    last_finished: Portion | None = None
    """Its trainer may be slightly behind the records, and still need this portion."""
    last_active_round: int = 0

    @property
    def unread_tokens(self) -> int:
        return sum(portion.size for portion in self.unfinished) - self.read_tokens

    def advance(self, tokens: int) -> None:
        """Note that the peer has read this many more tokens. Those beyond its portions came from spare shards."""
        self.read_tokens += tokens
        while self.unfinished and self.read_tokens >= self.unfinished[0].size:
            self.last_finished = self.unfinished.popleft()
            self.read_tokens -= self.last_finished.size
        if not self.unfinished:
            self.read_tokens = 0


class ShardQueue:
    """The portions of all peers, as they follow from the records that have been replayed so far."""

    def __init__(self, run_id: str, shard_tokens: Mapping[ShardId, int], mixing_weight: float = 1.0) -> None:
        """Create a queue at the start of the run.

        Args:
            shard_tokens: The number of tokens in each shard, which must be positive.
            mixing_weight: The fraction of a peer's tokens that comes from these shards, if the run mixes corpora.
        """
        self._shard_tokens = shard_tokens
        self._total_tokens = sum(shard_tokens.values())
        self._mixing_weight = mixing_weight
        # The order is the same in every epoch. Any one lap of the queue therefore covers each shard once, wherever it
        # begins, which matters for a corpus that is added in the middle of a run.
        self._order = shuffled(shard_tokens, run_id)
        self.recent_readers = defaultdict[ShardId, deque[PeerId]](lambda: deque(maxlen=MAX_MIXED_SHARDS))
        """The last peers that were dealt each shard, which are likely to still have it."""
        self._reset()

    def _reset(self) -> None:
        """Go back to the start of the run."""
        self._replayed_round = 0
        self._replayed_digest = b""
        self._active_rounds = 0
        """The number of replayed rounds that counted any tokens."""
        self._dealt_shard_count = 0
        self._leftovers = deque[Portion]()
        """The remainders of split portions and the text of departed peers, which are dealt before any new shard."""
        self._readers = defaultdict[PeerId, _Reader](_Reader)

    def portions(self, peer: PeerId) -> list[Portion]:
        """Return a peer's portions in reading order. It has none until a record has counted its tokens."""
        reader = self._readers.get(peer)
        if reader is None:
            return []
        if reader.last_finished is None:
            return list(reader.unfinished)
        return [reader.last_finished, *reader.unfinished]

    def replay_to(self, head: tuple[int, bytes], claims_of: Callable[[int], Claims | None]) -> bool:
        """Replay records towards the chain's head, and return whether it was reached. If not, call this again.

        Args:
            head: The last committed round, and the digest of its record.
            claims_of: Returns the tokens that a round's record counts for each peer, or None if it is unavailable.
        """
        head_round, _ = head
        if head_round <= self._replayed_round and not self._is_at(head):  # The run was rolled back.
            self._reset()

        last_round = min(head_round, self._replayed_round + _RECORDS_AT_ONCE)
        for number in range(self._replayed_round + 1, last_round + 1):
            claims = claims_of(number)
            if claims is None:
                break
            if claims.previous != self._replayed_digest:  # This record belongs to a different chain.
                self._reset()
                break
            self.deal(claims.tokens)
            self._replayed_round = number
            self._replayed_digest = claims.digest
        return self._is_at(head)

    def _is_at(self, head: tuple[int, bytes]) -> bool:
        return head == (self._replayed_round, self._replayed_digest)

    def deal(self, claims: Mapping[PeerId, int]) -> None:
        """Apply one round, in which each peer claimed this many tokens, and deal new portions where they are needed."""
        if claims:
            self._active_rounds += 1
        round_tokens = sum(claims.values())
        # If a single round reads the whole text anyway, there is nothing to divide.
        is_worth_dealing = round_tokens * self._mixing_weight < self._total_tokens

        for peer, claimed_tokens in sorted(claims.items()):
            tokens_per_round = max(1, round(claimed_tokens * self._mixing_weight))
            reader = self._readers[peer]
            reader.last_active_round = self._active_rounds
            reader.advance(tokens_per_round)
            if is_worth_dealing:
                # The peer reads the same fraction of an epoch as of this round. A portion lasts for at least a round.
                tokens_per_epoch = self._total_tokens * claimed_tokens // round_tokens
                portion_tokens = max(tokens_per_round, tokens_per_epoch // _PORTIONS_PER_EPOCH)
                self._refill(peer, tokens_per_round, portion_tokens, peer_count=len(claims))
        self._reclaim_from_departed()

    def _refill(self, peer: PeerId, tokens_per_round: int, portion_tokens: int, peer_count: int) -> None:
        """Deal portions to a peer until it has enough unread text in reserve."""
        # A few very short rounds would leave no time for a download, so the reserve has a minimum.
        mean_shard_tokens = self._total_tokens // len(self._order)
        min_reserve_tokens = min(portion_tokens, mean_shard_tokens) // _MIN_RESERVE_DIVISOR
        reserve_tokens = max(_RESERVE_ROUNDS * tokens_per_round, min_reserve_tokens)

        reader = self._readers[peer]
        while len(reader.unfinished) < _MAX_PORTIONS_PER_PEER and reader.unread_tokens < reserve_tokens:
            portion = self._take_portion(portion_tokens, peer_count)
            reader.unfinished.append(portion)
            for shard in portion.shards:
                self.recent_readers[shard].append(peer)

    def _reclaim_from_departed(self) -> None:
        """Return the unread text of peers that have left to the front of the queue."""
        for peer, reader in list(self._readers.items()):
            if self._active_rounds - reader.last_active_round < _DEPARTED_AFTER_ROUNDS:
                continue
            del self._readers[peer]
            if reader.unfinished:
                current = reader.unfinished[0]
                reader.unfinished[0] = replace(current, start=current.start + reader.read_tokens)
                self._leftovers.extendleft(reversed(reader.unfinished))

    def _take_portion(self, wanted_tokens: int, peer_count: int) -> Portion:
        """Take a portion of about `wanted_tokens` from the front of the queue."""
        if self._leftovers:
            portion = self._leftovers.popleft()
        else:
            portion = self._take_shards(self._count_shards_to_mix(wanted_tokens, peer_count))

        # Up to one and a half times the wanted size stays whole, because a small rest is not worth another download.
        if 2 * portion.size <= 3 * wanted_tokens:
            return portion
        split = portion.start + wanted_tokens
        self._leftovers.appendleft(replace(portion, start=split))
        return replace(portion, stop=split)

    def _count_shards_to_mix(self, wanted_tokens: int, peer_count: int) -> int:
        """Return how many shards to shuffle together for a new portion."""
        # In a small swarm, each peer has to mix more by itself: 2 peers take 4 shards each, and 8 peers take 1.
        needed_for_variety = math.ceil(_SHARDS_IN_USE / peer_count)
        # Mixing the shards that the peer reads completely anyway costs no extra download.
        read_completely = wanted_tokens * len(self._order) // self._total_tokens
        return min(MAX_MIXED_SHARDS, max(needed_for_variety, read_completely))

    def _take_shards(self, count: int) -> Portion:
        """Take up to `count` shards from the queue, as one portion. It never reaches into the next epoch."""
        epoch, first = divmod(self._dealt_shard_count, len(self._order))
        shards = tuple(self._order[first : first + count])
        self._dealt_shard_count += len(shards)
        tokens = sum(self._shard_tokens[shard] for shard in shards)
        return Portion(epoch=epoch, shards=shards, tokens=tokens, start=0, stop=tokens)
