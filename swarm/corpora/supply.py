"""Supplies a peer's trainer with shards: fetches those of its next portions, offers them, and deletes old ones.

    STATE/corpora/DIGEST/   a corpus of the charter, as much of it as there is room for (`folder.py`)

One shard is fetched at a time, from several donors. An error is reported once, and the fetch tried again. Meanwhile the
trainer goes on with the shards that are here. `TextSupply` tells when it has read them all.
"""

import asyncio
import shutil
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import filterfalse, islice
from pathlib import Path
from random import Random
from typing import Literal

from swarm import events
from swarm.charter.manifest import Corpus
from swarm.clock import monotonic_s
from swarm.corpora import mailbox
from swarm.corpora.fetching import FileFetch, fetch_contents
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import CorpusServer
from swarm.corpora.mailbox import Portion, ShardId, ShardOffer, TrainerProgress, Turn
from swarm.corpora.shares import MAX_MIXED_SHARDS, ShardQueue, shuffled
from swarm.errors import DataError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.disk import disk_errors
from swarm.storage.tokens import Claims

_MAX_DONORS = 8
_MAX_REPORTS = 1000
_POLL_EVERY_S = 2.0
_TRY_AGAIN_S = 10.0
_FULL_PAUSE_S = 60.0
PATIENCE_S = 60.0
"""How long no donor may give anything before that is reported."""
_NO_DONOR = "no peer gives other shards: check the connection, or ask the founder to start a server with the corpus"


@dataclass(frozen=True)
class NodeView:
    """Calls to the node for its current view."""

    corpora: Callable[[], Sequence[Corpus]]
    """Of the charter in force."""
    head: Callable[[], tuple[int, bytes]]
    """The last committed round, and the digest of its record."""
    claims: Callable[[int], Claims | None]
    """Of a round. It is called in a thread."""
    donors: Callable[[], Sequence[PeerId]]
    """Peers to ask, the likeliest first: those that this peer joined through may have whole corpora."""
    downloading: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the node's one download of a file: a donor ends a peer's earlier stream when that peer asks again."""


@dataclass(kw_only=True, eq=False)
class ShardSupply:
    """The shards of one peer. `run` lasts as long as the node."""

    run_id: str
    caller: Caller
    giver: CorpusServer
    """Serves the shards that are here to other peers."""
    node: NodeView
    folder: Path
    """Holds all corpora."""
    scratch: Path
    """The trainer's own folder."""
    limit_bytes: int
    """The most bytes of all shards together."""
    sink: events.Sink
    only: str | None = None
    """The digest of the one corpus to supply; None for all."""
    scored: str = ""
    """The digest of the corpus that has the run's held-out text."""

    def __post_init__(self) -> None:
        self._folders: dict[str, CorpusFolder] = {}
        self._bad_sources = set[PeerId]()
        self._random = Random(self.caller.peer_id)
        self._offered: ShardOffer | None = None
        self._absent = set[ShardId]()
        """Shards that no donor had when asked. Other shards come first."""
        self._retry_at_s: dict[str, float] = {}
        """When to ask again for a corpus that no donor gave."""
        self._queue = ShardQueue(self.run_id, {})
        self._queued: tuple[list[Corpus], float] = [], 0.0
        """The corpora of the queue, and their share."""
        self._head = 0, b""
        self._own_order = lru_cache(2)(self._shuffled)
        self._since_s = monotonic_s()
        """When a shard last came, or none was missing."""
        self._last_warning = ""
        self._read = set[ShardId]()
        """Shards that the trainer has finished since they came."""
        self._is_used_up = False
        self._repeated = ""
        """The name of the corpus, while the user has been told that its text repeats."""
        self._reported = set[tuple[PeerId, str]]()

    async def run(self) -> None:
        """Raises DataError if no shard can ever be used here."""
        while True:
            try:
                pause_s = await self.step()
            except StateError as error:
                self._log(f"{error}: this peer trains on with the shards it has")
                self._report_repeats(f"no other shard can be saved ({error}): make room on the disk")
                pause_s = _FULL_PAUSE_S
            await asyncio.sleep(pause_s)

    async def step(self) -> float:
        """Does the next step, and returns how many seconds to wait for another.

        Raises:
            StateError: the disk refuses.
            DataError: two shards do not fit into the allowed room.
        """
        corpora = self.node.corpora()
        await asyncio.to_thread(self._forget, {corpus.digest for corpus in corpora})
        if not corpora:
            self._log("the charter names no corpus any more: this peer needs --data to train on", holds_up="files")
        corpora = [corpus for corpus in corpora if self.only in (None, corpus.digest)]
        if not corpora:
            self._offer(ShardOffer(is_withdrawn=True))
            return _FULL_PAUSE_S
        begun = [await self._begin(corpus) for corpus in corpora]
        if not any(begun):
            self._warn_if_overdue(f"corpus {corpora[0].name}")
            return _TRY_AGAIN_S
        trained = mailbox.read_progress(self.scratch)
        largest = max(one.shard_bytes(n) for one in self._folders.values() for n in range(len(one.contents.shards)))
        scored = await self._keep_scored(trained, largest)
        if 2 * largest > self.limit_bytes:
            raise DataError(
                f"shards of this run take up to {largest / 1e9:.2f} GB and two must fit, but --data-disk allows "
                f"{self.limit_bytes / 1e9:g} GB{' for each corpus' if self.only else ''}: allow more"
            )
        # The shards to draw from at once may fill half of the room that the scored one leaves.
        at_once = min(MAX_MIXED_SHARDS, (self.limit_bytes - len(scored) * largest) // (2 * largest))
        portions = await asyncio.to_thread(self._portions, self.node.corpora(), self.node.head())
        coming = await asyncio.to_thread(self._next_turns, portions, trained, at_once)
        missing = [turn for turn in coming if not self._has(turn.shard)]
        # The shards of a portion are shuffled together, so the trainer gets all of them or none.
        partial = {turn.portion for turn in missing if turn.portion}
        here = tuple(turn for turn in coming if turn not in missing and turn.portion not in partial)
        self._offer(ShardOffer(turns=here, at_once=at_once, held_out=scored[0].path if scored else ""))
        self._read.update(trained.done, (shard for _, shard in trained.portions))
        self._is_used_up = bool(trained.now) and all(not turn.portion and turn.shard in self._read for turn in here)
        for turn in missing:
            if not self._free_space(turn.shard, {*trained.now, *(other.shard for other in (*coming, *scored))}):
                break
            if await self._fetch(turn):
                return 0.0
            self._absent.add(turn.shard)
        self._report_repeats(_NO_DONOR if self._absent else "")
        if self._repeated and not missing:  # every shard was asked for, and a server may be back by now
            self._absent.clear()
            return _TRY_AGAIN_S
        if missing:
            self._warn_if_overdue(f"shards of corpus {self._name(missing[0].shard)}")
            return _TRY_AGAIN_S
        self._since_s = monotonic_s()
        return _POLL_EVERY_S

    # --- this peer's share ----------------------------------------------------------------------------------------

    def _portions(self, corpora: Sequence[Corpus], head: tuple[int, bytes]) -> list[Portion]:
        """This peer's portions by the records, without those that no donor gave in this round."""
        ours, of_all = [one for one in corpora if one.digest in self._folders], sum(one.share for one in corpora)
        share = sum(one.share for one in ours) / of_all if of_all else 1.0
        if (ours, share) != self._queued:
            tokens: dict[ShardId, int] = {}
            for corpus in ours:  # a node reads no manifest, so it takes tokens to follow bytes
                sizes = [files[0].bytes for files in self._folders[corpus.digest].contents.shards]
                total = max(1, sum(sizes))
                tokens |= {(corpus.digest, n): max(1, corpus.tokens * size // total) for n, size in enumerate(sizes)}
            self._queue, self._queued = ShardQueue(self.run_id, tokens, share), (ours, share)
        portions = self._queue.portions(self.caller.peer_id) if self._queue.follow(head, self.node.claims) else []
        if head != self._head:
            self._head = head
            self._absent -= {shard for portion in portions for shard in portion.shards}
        return [portion for portion in portions if self._absent.isdisjoint(portion.shards)]

    def _next_turns(self, portions: Sequence[Portion], trained: TrainerProgress, at_once: int) -> list[Turn]:
        """This peer's next turns, with twice `at_once` shards at most: its portions, and then spare shards."""
        found, shards = list[Turn](), set[ShardId]()
        for portion in portions:
            turns = (self._turn(portion.epoch, shard, portion) for shard in portion.shards)
            unread = list(islice(filterfalse(trained.has_read, turns), at_once))
            if len(more := shards | {turn.shard for turn in unread}) > 2 * at_once:
                break
            found, shards = found + unread, more
        spares: dict[ShardId, Turn] = {}
        for epoch, done in ((trained.epoch, set(trained.done)), (trained.epoch + 1, set[ShardId]())):
            for shard in filterfalse((done | self._absent).__contains__, self._own_order(epoch, tuple(self._folders))):
                if len(shards | {shard}) > 2 * at_once:
                    return [*found, *spares.values()]
                shards.add(shard)
                spares.setdefault(shard, self._turn(epoch, shard))
        if not spares and self._absent:
            self._absent.clear()
            return self._next_turns(portions, trained, at_once)
        return [*found, *spares.values()]

    def _shuffled(self, epoch: int, digests: tuple[str, ...]) -> list[ShardId]:
        shards = ((digest, n) for digest in digests for n in range(len(self._folders[digest].contents.shards)))
        return shuffled(shards, f"{self.caller.peer_id} {epoch}")

    async def _keep_scored(self, trained: TrainerProgress, largest_bytes: int) -> list[Turn]:
        """The shard with the run's held-out text, if it can be had and leaves room for two others.

        It comes before all others, since a trainer reads held-out text when it starts.
        """
        folder = self._folders.get(self.scored)
        if folder is None or 3 * largest_bytes > self.limit_bytes:
            return []
        turn = self._turn(0, (self.scored, max(range(len(folder.contents.shards)), key=folder.shard_bytes)))
        may_fetch = not self._has(turn.shard) and turn.shard not in self._absent
        if may_fetch and not (self._free_space(turn.shard, set(trained.now)) and await self._fetch(turn)):
            self._absent.add(turn.shard)
        return [turn] if self._has(turn.shard) else []

    def _turn(self, epoch: int, shard: ShardId, portion: Portion | None = None) -> Turn:
        folder = self._folders[shard[0]]
        path = folder.path / folder.contents.shards[shard[1]][0].name
        return Turn(epoch=epoch, shard=shard, path=str(path), portion=portion)

    def _offer(self, now: ShardOffer) -> None:
        if now != self._offered:
            mailbox.write_offer(self.scratch, now)
            self._offered = now

    def _has(self, shard: ShardId) -> bool:
        return self._folders[shard[0]].has_shard(shard[1])

    def _name(self, shard: ShardId) -> str:
        return next((corpus.name for corpus in self.node.corpora() if corpus.digest == shard[0]), shard[0][:16])

    def _forget(self, named: Set[str]) -> None:
        """Deletes corpora that the charter does not name, since the members that withdrew them want all copies gone."""
        self._folders = {digest: folder for digest, folder in self._folders.items() if digest in named}
        with disk_errors(self.folder):
            self.folder.mkdir(parents=True, exist_ok=True)
            for path in self.folder.iterdir():
                if path.is_dir() and path.name not in named:
                    with suppress(FileNotFoundError):  # the supply of another corpus deletes it too
                        shutil.rmtree(path)

    # --- room on the disk -----------------------------------------------------------------------------------------

    def _free_space(self, wanted: ShardId, kept: set[ShardId]) -> bool:
        """Deletes shards that are not needed, the oldest first. Returns whether the wanted one fits then."""
        held = [(digest, number) for digest, folder in self._folders.items() for number in folder.held_shards()]
        size = {shard: self._folders[shard[0]].shard_bytes(shard[1]) for shard in {*held, wanted}}
        total = sum(size.values())
        for shard in sorted(set(held) - kept - {wanted}, key=lambda shard: self._folders[shard[0]].written_s(shard[1])):
            if total <= self.limit_bytes:
                break
            self._folders[shard[0]].drop_shard(shard[1])
            total -= size[shard]
        return total <= self.limit_bytes

    # --- fetching -------------------------------------------------------------------------------------------------

    async def _begin(self, corpus: Corpus) -> bool:
        """Gets a corpus's contents and the files that every peer needs. Returns whether they are here."""
        if corpus.digest in self._folders:
            return True
        if monotonic_s() < self._retry_at_s.get(corpus.digest, 0.0):
            return False
        self._retry_at_s[corpus.digest] = monotonic_s() + _TRY_AGAIN_S
        path = self.folder / corpus.digest
        folder = await fetch_contents(self.caller, self.node.donors(), corpus.digest, path, self._report)
        if folder is None or not await self._fetch_files(folder, folder.common, self.node.donors()):
            return False
        self._folders[corpus.digest] = folder
        self.giver.offer(folder)
        return True

    async def _fetch(self, turn: Turn) -> bool:
        folder = self._folders[turn.shard[0]]
        began_s = monotonic_s()
        # Asked are the peers that have read from the shard and are still there, and some others.
        known = list(self.node.donors())
        likely = [peer for peer in self._queue.holders.get(turn.shard, ()) if peer in known]
        first, others = known[: _MAX_DONORS // 2], known[_MAX_DONORS // 2 :]
        self._random.shuffle(others)
        donors = [peer for peer in dict.fromkeys((*likely, *first, *others)) if peer != self.caller.peer_id]
        if not await self._fetch_files(folder, folder.numbers_of(turn.shard[1]), donors[:_MAX_DONORS]):
            return False
        self._since_s, self._last_warning = monotonic_s(), ""
        self._read.discard(turn.shard)
        self._report_repeats("")
        name, number = self._name(turn.shard), turn.shard[1]
        size, seconds = folder.shard_bytes(number), monotonic_s() - began_s
        self.sink(events.ShardReady(corpus=name, shard=number, epoch=turn.epoch, bytes=size, seconds=seconds))
        return True

    async def _fetch_files(self, folder: CorpusFolder, numbers: range, donors: Sequence[PeerId]) -> bool:
        for number in filterfalse(folder.has, numbers):
            async with self.node.downloading:
                if not await FileFetch(self.caller, folder, number, self._bad_sources, self._report).run(donors):
                    return False
        return True

    # --- telling --------------------------------------------------------------------------------------------------

    def _report_repeats(self, cause: str) -> None:
        """Tells once that the trainer repeats text for this cause, if it does. No cause takes that back."""
        if cause and self._is_used_up and not self._repeated:
            self._repeated = ", ".join(self._name((digest, 0)) for digest in self._folders)
            self.sink(events.TextSupply(corpus=self._repeated, cause=cause))
        elif self._repeated and not cause:
            self.sink(events.TextSupply(corpus=self._repeated, cause=""))
            self._repeated = ""
            self._absent.clear()

    def _warn_if_overdue(self, what: str) -> None:
        if monotonic_s() - self._since_s >= PATIENCE_S:
            asked = len(self.node.donors())
            self._log(
                f"nobody gives {what} so far ({asked} peers known): start `tapestry bootstrap --corpus` with it; this "
                "peer keeps asking",
                holds_up="files",
            )

    def _log(self, text: str, holds_up: Literal["", "files"] = "") -> None:
        """Reports a text, but not twice in a row."""
        if text != self._last_warning:
            self._last_warning = text
            self.sink(events.Note(text=text, is_warning=True, holds_up=holds_up))

    def _report(self, peer: PeerId, reason: str) -> None:
        """Reports a donor's failure once: a busy donor is asked again and again."""
        if (peer, reason) not in self._reported and len(self._reported) < _MAX_REPORTS:
            self._reported.add((peer, reason))
            self.sink(events.Note(text=f"...{peer[-8:]} as a source of text: {reason}"))
