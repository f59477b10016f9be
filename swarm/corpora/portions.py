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
_PORTIONS_AN_EPOCH = 8
"""A portion's target size is this fraction (one eighth) of what its peer reads in an epoch. With larger portions, some
peers would be far into the next epoch before others had finished this one."""
_ROUNDS_AHEAD = 4
"""The rounds of text that a peer has in reserve. Its trainer is up to two rounds ahead of the records, and its node
needs time to download."""
_AWAY_ROUNDS = 16
"""A peer that has contributed no tokens for this many rounds counts as having left."""
_MAX_HELD = 16
"""The most portions that one peer holds."""
_RECORDS_AT_ONCE = 2000
"""A newcomer replays a long chain in parts of this size, so that its trainer gets text in the meantime."""


def shuffled(shards: Iterable[ShardId], key: str) -> list[ShardId]:
    """Return the shards in a pseudo-random order that depends only on `key`, and so is the same on every machine."""
    return sorted(shards, key=lambda shard: blake3.blake3(f"{key} {shard[0]} {shard[1]}".encode()).digest())


@dataclass
class _Reader:
    """One peer's portions, and how far it has read them according to the records."""

    held: deque[Portion] = field(default_factory=deque)
    read_tokens: int = 0
    """The tokens that it has read of the first held portion."""
    finished: tuple[Portion, ...] = ()
    """The last portion that it finished, if any. Its trainer may be slightly behind the records, and still need it."""
    last_round: int = 0

    @property
    def unread_tokens(self) -> int:
        return sum(portion.size for portion in self.held) - self.read_tokens

    def advance(self, tokens: int) -> None:
        """Note that the peer has read this many more tokens. Those beyond its portions came from spare shards."""
        self.read_tokens += tokens
        while self.held and self.read_tokens >= self.held[0].size:
            portion = self.held.popleft()
            self.read_tokens -= portion.size
            self.finished = (portion,)
        if not self.held:
            self.read_tokens = 0


class ShardQueue:
    """The portions of all peers, as they follow from the records that have been replayed so far."""

    def __init__(self, run_id: str, tokens: Mapping[ShardId, int], share: float = 1.0) -> None:
        """Create a queue at the start of the run.

        Args:
            tokens: The number of tokens in each shard, which must be positive.
            share: The mixing weight of these shards, which is the fraction of a peer's tokens that comes from them.
        """
        self._tokens = tokens
        self._total_tokens = sum(tokens.values())
        self._share = share
        # The order is the same in every epoch. Any one lap of the queue therefore covers each shard once, wherever it
        # begins, which matters for a corpus that is added in the middle of a run.
        self._order = shuffled(tokens, run_id)
        self.holders = defaultdict[ShardId, deque[PeerId]](lambda: deque(maxlen=MAX_MIXED_SHARDS))
        """The last peers that were dealt each shard, which are likely to still have it."""
        self._restart()

    def _restart(self) -> None:
        self._followed_round = 0
        self._followed_digest = b""
        self._rounds = 0
        """The number of replayed rounds that counted any tokens."""
        self._dealt_shards = 0
        self._front = deque[Portion]()
        """Leftover and returned portions, which are dealt before any new shard."""
        self._readers = defaultdict[PeerId, _Reader](_Reader)

    def follow(self, head: tuple[int, bytes], claims_of: Callable[[int], Claims | None]) -> bool:
        """Replay records towards the chain's head, and return whether it was reached. If not, call this again.

        Args:
            head: The last committed round, and the digest of its record.
            claims_of: Returns the tokens that a round's record counts for each peer, or None if it is unavailable.
        """
        head_round, _ = head
        if head_round <= self._followed_round and not self._is_at(head):  # The run was rolled back.
            self._restart()

        last_round = min(head_round, self._followed_round + _RECORDS_AT_ONCE)
        for number in range(self._followed_round + 1, last_round + 1):
            claims = claims_of(number)
            if claims is None:
                break
            if claims.previous != self._followed_digest:  # This record belongs to a different chain.
                self._restart()
                break
            self.deal(claims.tokens)
            self._followed_round = number
            self._followed_digest = claims.digest
        return self._is_at(head)

    def _is_at(self, head: tuple[int, bytes]) -> bool:
        return head == (self._followed_round, self._followed_digest)

    def portions(self, peer: PeerId) -> list[Portion]:
        """Return a peer's portions in reading order. It has none until a record has counted its tokens."""
        reader = self._readers.get(peer)
        return [] if reader is None else [*reader.finished, *reader.held]

    def deal(self, claims: Mapping[PeerId, int]) -> None:
        """Apply one round, in which each peer claimed this many tokens, and deal new portions where they are needed."""
        if claims:
            self._rounds += 1
        round_tokens = sum(claims.values())
        # If a single round reads the whole text anyway, there is nothing to divide.
        is_worth_dealing = round_tokens * self._share < self._total_tokens

        for peer, claimed in sorted(claims.items()):
            tokens = max(1, round(claimed * self._share))
            reader = self._readers[peer]
            reader.last_round = self._rounds
            reader.advance(tokens)
            if is_worth_dealing:
                # The peer reads `claimed / round_tokens` of each epoch. A portion is an eighth of that, but it lasts
                # for at least one round.
                portion_tokens = max(tokens, self._total_tokens * claimed // (_PORTIONS_AN_EPOCH * round_tokens))
                self._refill(peer, tokens, portion_tokens, peers=len(claims))
        self._reclaim_from_departed()

    def _refill(self, peer: PeerId, tokens_per_round: int, portion_tokens: int, peers: int) -> None:
        """Deal portions to a peer until it has enough unread text in reserve."""
        reader = self._readers[peer]
        # The reserve lasts for `_ROUNDS_AHEAD` rounds. Very short rounds would leave no time for a download, so it is
        # also at least an eighth of a portion or of an average shard, whichever is smaller.
        mean_shard_tokens = self._total_tokens // len(self._order)
        reserve_tokens = max(_ROUNDS_AHEAD * tokens_per_round, min(portion_tokens, mean_shard_tokens) // 8)
        while len(reader.held) < _MAX_HELD and reader.unread_tokens < reserve_tokens:
            portion = self._next_portion(portion_tokens, peers)
            reader.held.append(portion)
            for shard in portion.shards:
                self.holders[shard].append(peer)

    def _reclaim_from_departed(self) -> None:
        """Return the unread text of peers that have left to the front of the queue."""
        departed = [peer for peer, reader in self._readers.items() if self._rounds - reader.last_round >= _AWAY_ROUNDS]
        for peer in departed:
            reader = self._readers.pop(peer)
            if reader.held:
                current = reader.held[0]
                reader.held[0] = replace(current, start=current.start + reader.read_tokens)
                self._front.extendleft(reversed(reader.held))

    def _next_portion(self, wanted_tokens: int, peers: int) -> Portion:
        """Take a portion of about `wanted_tokens` from the front of the queue."""
        if not self._front:
            self._front.append(self._next_shards(wanted_tokens, peers))
        portion = self._front.popleft()

        # Up to one and a half times the wanted size stays whole, because a small rest is not worth another download.
        if 2 * portion.size <= 3 * wanted_tokens:
            return portion
        split = portion.start + wanted_tokens
        self._front.appendleft(replace(portion, start=split))
        return replace(portion, stop=split)

    def _next_shards(self, wanted_tokens: int, peers: int) -> Portion:
        """Take the next few shards from the queue, as one portion in which they are mixed."""
        # Take the larger of two counts. The first keeps about `2 * MAX_MIXED_SHARDS` shards in use in the whole swarm,
        # whose averaged updates mix them: 2 peers take 4 shards each, and 8 peers take 1. The second is the number of
        # average shards that fit in `wanted_tokens`. Mixing those is free, because the peer needs all of them anyway.
        shards_for_mixing = math.ceil(2 * MAX_MIXED_SHARDS / peers)
        shards_read_fully = wanted_tokens * len(self._order) // self._total_tokens
        count = min(MAX_MIXED_SHARDS, max(shards_for_mixing, shards_read_fully))

        epoch, first = divmod(self._dealt_shards, len(self._order))
        shards = tuple(self._order[first : first + count])
        self._dealt_shards += len(shards)
        tokens = sum(self._tokens[shard] for shard in shards)
        return Portion(epoch=epoch, shards=shards, tokens=tokens, start=0, stop=tokens)
