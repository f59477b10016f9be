"""Deals a run's text out to its peers, so that together they read each token once per epoch, whatever their speeds.

The shards form an endless queue, from which each peer is dealt *portions*. The commit records state how many tokens
each peer has trained on, and therefore how far it has read. A peer that is about to run out gets the next portion, and
when a peer leaves, its unread text returns to the front of the queue.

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
"""The fewest portions of each peer in an epoch. With longer ones, some peers would be far into the next epoch before
others had finished theirs."""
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
            share: The fraction of a peer's tokens that comes from these shards.
        """
        self._tokens = tokens
        self._total_tokens = sum(tokens.values())
        self._share = share
        # All epochs use the same order, so a corpus that is added later is read in full from wherever the queue is.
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
        """Replay records towards a head, given by its round and its record's digest. Return whether it was reached."""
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
                # A portion's size is proportional to the peer's speed.
                portion_tokens = max(tokens, self._total_tokens * claimed // (_PORTIONS_AN_EPOCH * round_tokens))
                self._refill(peer, tokens, portion_tokens, peers=len(claims))
        self._reclaim_from_departed()

    def _refill(self, peer: PeerId, tokens_per_round: int, portion_tokens: int, peers: int) -> None:
        """Deal portions to a peer until it has enough unread text in reserve."""
        reader = self._readers[peer]
        # A few short rounds would leave no time for a download, so the reserve is at least a fraction of a shard.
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
        # Mixing costs extra downloads if a peer reads only part of each shard. With many peers, averaging their updates
        # mixes the texts anyway, so a peer then gets only as many shards as it will read in full.
        shards_for_mixing = math.ceil(2 * MAX_MIXED_SHARDS / peers)
        shards_read_fully = wanted_tokens * len(self._order) // self._total_tokens
        count = min(MAX_MIXED_SHARDS, max(shards_for_mixing, shards_read_fully))

        epoch, first = divmod(self._dealt_shards, len(self._order))
        shards = tuple(self._order[first : first + count])
        self._dealt_shards += len(shards)
        tokens = sum(self._tokens[shard] for shard in shards)
        return Portion(epoch=epoch, shards=shards, tokens=tokens, start=0, stop=tokens)
