"""Deals a run's text out to its peers, so that they read each token once an epoch, whatever their speeds.

The shards stand in an endless queue. Commit records state each peer's tokens, and so how far it has read. A peer that
is about to run out gets the next portion, and the unread rest of a peer that has left returns to the queue's front.
Every peer replays the same records, so all agree on the portions without a message. No round depends on that agreement.
"""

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
"""Of each peer, at least. With longer portions, some peers would be far into the next epoch before others finish."""
_ROUNDS_AHEAD = 4
"""A trainer is up to two rounds ahead of the records, and its node needs time to download."""
_AWAY_ROUNDS = 16
"""A peer without tokens in so many rounds has left."""
_MAX_HELD = 16
_RECORDS_AT_ONCE = 2000
"""A newcomer replays a long chain in parts, so that its trainer gets text meanwhile."""


def shuffled(shards: Iterable[ShardId], key: str) -> list[ShardId]:
    return sorted(shards, key=lambda shard: blake3.blake3(f"{key} {shard[0]} {shard[1]}".encode()).digest())


@dataclass
class _Reader:
    held: deque[Portion] = field(default_factory=deque)
    read: int = 0
    """Tokens of the first held portion."""
    finished: tuple[Portion, ...] = ()
    """The last one by the records. The trainer may be a little behind them."""
    last_round: int = 0


class ShardQueue:
    """The portions of all peers, after the records that it has followed."""

    def __init__(self, run_id: str, tokens: Mapping[ShardId, int], share: float = 1.0) -> None:
        """`tokens` are each shard's, above 0. `share` is the part of a peer's tokens that comes from these shards."""
        self._tokens, self._total, self._share = tokens, sum(tokens.values()), share
        # All epochs have one order, so a corpus that is added later is read whole from wherever the queue stands.
        self._order = shuffled(tokens, run_id)
        self.holders = defaultdict[ShardId, deque[PeerId]](lambda: deque(maxlen=MAX_MIXED_SHARDS))
        """The last peers that got each shard. They are likely to have it still."""
        self._restart()

    def _restart(self) -> None:
        self._followed = 0, b""
        self._rounds = self._dealt_shards = 0
        self._front = deque[Portion]()
        self._readers = defaultdict[PeerId, _Reader](_Reader)

    def follow(self, head: tuple[int, bytes], claims_of: Callable[[int], Claims | None]) -> bool:
        """Replays records towards a head, given by round and record digest. Returns whether it is reached."""
        if head != self._followed and head[0] <= self._followed[0]:  # after a rollback
            self._restart()
        for number in range(self._followed[0] + 1, head[0] + 1)[:_RECORDS_AT_ONCE]:
            if (claims := claims_of(number)) is None:
                break
            if claims.previous != self._followed[1]:
                self._restart()
                break
            self.deal(claims.tokens)
            self._followed = number, claims.digest
        return self._followed == head

    def portions(self, peer: PeerId) -> list[Portion]:
        """In the order in which to read them; none before a record has tokens of the peer."""
        reader = self._readers.get(peer)
        return [] if reader is None else [*reader.finished, *reader.held]

    def deal(self, claims: Mapping[PeerId, int]) -> None:
        """Takes note of one round's tokens."""
        self._rounds += bool(claims)
        of_all = sum(claims.values())
        for peer, claimed in sorted(claims.items()):
            reader, tokens = self._readers[peer], max(1, round(claimed * self._share))
            reader.last_round, reader.read = self._rounds, reader.read + tokens
            while reader.held and reader.read >= reader.held[0].size:
                reader.read -= reader.held[0].size
                reader.finished = (reader.held.popleft(),)
            if not reader.held:
                reader.read = 0
            if of_all * self._share >= self._total:  # each round reads all of so short a text anyway
                continue
            most = max(tokens, self._total * claimed // (_PORTIONS_AN_EPOCH * of_all))
            # Short rounds would leave no time for a download, so a part of a shard is the least lead.
            ahead = max(_ROUNDS_AHEAD * tokens, min(most, self._total // len(self._order)) // 8)
            while len(reader.held) < _MAX_HELD and sum(each.size for each in reader.held) - reader.read < ahead:
                reader.held.append(self._take(most, len(claims)))
                for shard in reader.held[-1].shards:
                    self.holders[shard].append(peer)
        for peer in [peer for peer, one in self._readers.items() if self._rounds - one.last_round >= _AWAY_ROUNDS]:
            if (reader := self._readers.pop(peer)).held:
                reader.held[0] = replace(reader.held[0], start=reader.held[0].start + reader.read)
                self._front.extendleft(reversed(reader.held))

    def _take(self, most_tokens: int, peers: int) -> Portion:
        if not self._front:
            epoch, first = divmod(self._dealt_shards, len(self._order))
            # Mixing costs downloads if a peer reads only a part of each shard. Many peers mix texts by their mean.
            count = min(
                MAX_MIXED_SHARDS, max(-(-2 * MAX_MIXED_SHARDS // peers), most_tokens * len(self._order) // self._total)
            )
            shards = tuple(self._order[first : first + count])
            tokens = sum(self._tokens[shard] for shard in shards)
            self._front.append(Portion(epoch=epoch, shards=shards, tokens=tokens, start=0, stop=tokens))
            self._dealt_shards += len(shards)
        portion = self._front.popleft()
        if 2 * portion.size <= 3 * most_tokens:  # a small rest is not worth another peer's download
            return portion
        self._front.appendleft(replace(portion, start=portion.start + most_tokens))
        return replace(portion, stop=portion.start + most_tokens)
