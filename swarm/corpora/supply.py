"""Supplies a peer's trainer with shards: fetches the next ones of its share, offers them, and deletes old ones.

    STATE/corpora/DIGEST/   a corpus of the charter, as much of it as there is room for (`folder.py`)

One shard is fetched at a time, from several donors. An error is reported once, and the fetch tried again. Meanwhile the
trainer goes on with the shards that are here.
"""

import asyncio
import shutil
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse
from pathlib import Path
from random import Random
from typing import Literal

from swarm import events
from swarm.charter.manifest import Corpus
from swarm.clock import monotonic_s
from swarm.corpora import mailbox
from swarm.corpora.fetching import FileFetch, fetch_contents
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.giving import Giver
from swarm.corpora.mailbox import Offered, ShardId, Trained, Turn
from swarm.corpora.shares import ShardAssignment, owner
from swarm.errors import DataError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.disk import disk_errors

_AT_ONCE = 4
"""Shards that a trainer draws from at the same time, so that its batches mix several texts."""
_MOST_DONORS = 8
_EARLIER_EPOCHS = 4
"""A shard's owners in so many earlier epochs are asked first: they are likely to have it still."""
_MOST_REPORTS = 1000
_LOOK_EVERY_S = 2.0
_TRY_AGAIN_S = 10.0
_FULL_PAUSE_S = 60.0
PATIENCE_S = 60.0
"""How long no donor may give anything before that is reported."""
_EPOCHS_AHEAD = 64
"""Epochs in which a peer looks for shards of its own. With many peers and few shards, it has none in most epochs."""


@dataclass(frozen=True)
class NodeView:
    """Calls to the node for its current view."""

    corpora: Callable[[], Sequence[Corpus]]
    """Of the charter in force."""
    roster: Callable[[], Sequence[PeerId]]
    """Of the last committed round."""
    donors: Callable[[], Sequence[PeerId]]
    """Peers to ask, the likeliest first: those that this peer joined through may have whole corpora."""
    downloading: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the node's one download of a file: a donor ends a peer's earlier stream when that peer asks again."""


class ShardSupply:
    """The shards of one peer. `run` lasts as long as the node."""

    def __init__(
        self,
        *,
        run_id: str,
        caller: Caller,
        giver: Giver,
        node: NodeView,
        folder: Path,
        scratch: Path,
        limit_bytes: int,
        sink: Callable[[events.AnyEvent], None],
        only: str | None = None,
        scored: str = "",
    ) -> None:
        """
        Args:
            giver: serves the shards that are here to other peers.
            folder: holds all corpora.
            scratch: the trainer's own folder.
            limit_bytes: the most bytes of all shards together.
            only: the digest of the one corpus to supply; None for all.
            scored: the digest of the corpus that has the run's held-out text.
        """
        self._run_id = run_id
        self._only = only
        self._scored = scored
        self._caller = caller
        self._giver = giver
        self._node = node
        self._folder = folder
        self._scratch = scratch
        self._limit_bytes = limit_bytes
        self._sink = sink
        self._folders: dict[str, CorpusFolder] = {}
        self._liars = set[PeerId]()
        self._random = Random(caller.peer_id)
        self._offered: Offered | None = None
        self._absent = set[ShardId]()
        """Shards that no donor had when asked. Other shards come first."""
        self._again_s: dict[str, float] = {}
        """When to ask again for a corpus that no donor gave."""
        self._dealer = ShardAssignment(run_id, caller.peer_id)
        self._since_s = monotonic_s()
        """When a shard last came, or none was missing."""
        self._said = ""
        self._reported = set[tuple[PeerId, str]]()

    async def run(self) -> None:
        """Raises DataError if no shard can ever be used here."""
        while True:
            try:
                pause_s = await self.step()
            except StateError as error:
                self._say(f"{error}: this peer trains on with the shards it has")
                pause_s = _FULL_PAUSE_S
            await asyncio.sleep(pause_s)

    async def step(self) -> float:
        """Does the next step, and returns how many seconds to wait for another.

        Raises:
            StateError: the disk refuses.
            DataError: two shards do not fit into the allowed room.
        """
        corpora = self._node.corpora()
        await asyncio.to_thread(self._forget, {corpus.digest for corpus in corpora})
        if not corpora:
            self._say("the charter names no corpus any more: this peer needs --data to train on", holds_up="files")
        corpora = [corpus for corpus in corpora if self._only in (None, corpus.digest)]
        if not corpora:
            self._offer(Offered(is_withdrawn=True))
            return _FULL_PAUSE_S
        begun = [await self._begin(corpus) for corpus in corpora]
        if not any(begun):
            self._wait_for(f"corpus {corpora[0].name}")
            return _TRY_AGAIN_S
        trained = mailbox.trained(self._scratch)
        scored = await self._keep_scored(trained)
        at_once = self._at_once(spared=len(scored))
        coming = await asyncio.to_thread(self._coming, trained, 2 * at_once)
        here = tuple(turn for turn in coming if self._has(turn.shard))
        self._offer(Offered(turns=here, at_once=at_once, held_out=scored[0].path if scored else ""))
        missing = [turn for turn in coming if not self._has(turn.shard)]
        for turn in missing:
            if not self._make_room(turn.shard, {*trained.now, *(other.shard for other in (*coming, *scored))}):
                break
            if await self._fetch(turn):
                return 0.0
            self._absent.add(turn.shard)
        if missing:
            self._wait_for(f"shards of corpus {self._name(missing[0].shard)}")
            return _TRY_AGAIN_S
        self._since_s = monotonic_s()
        return _LOOK_EVERY_S

    # --- this peer's share ----------------------------------------------------------------------------------------

    def _coming(self, trained: Trained, most: int) -> list[Turn]:
        """This peer's next turns, each with another shard."""
        shards = [(digest, n) for digest, folder in self._folders.items() for n in range(len(folder.contents.shards))]
        self._dealer.deal(shards, self._node.roster(), trained)
        found: dict[ShardId, Turn] = {}
        for epoch in range(trained.epoch, trained.epoch + _EPOCHS_AHEAD):
            done = set(trained.done) if epoch == trained.epoch else set[ShardId]()
            for shard in self._dealer.share(epoch):
                if shard not in done and shard not in found and shard not in self._absent:
                    found[shard] = self._turn(epoch, shard)
            if len(found) >= min(most, len(shards)):
                break
        if not found and self._absent:
            self._absent.clear()
            return self._coming(trained, most)
        if not found:  # with far more peers than shards, all train on the same ones
            found = {shard: self._turn(trained.epoch + 1, shard) for shard in self._random.sample(shards, 1)}
        return list(found.values())[:most]

    async def _keep_scored(self, trained: Trained) -> list[Turn]:
        """The shard with the run's held-out text, if it can be had and leaves room for two others.

        It comes before all others, since a trainer reads held-out text when it starts.
        """
        folder = self._folders.get(self._scored)
        if folder is None or 3 * self._largest_bytes() > self._limit_bytes:
            return []
        turn = self._turn(0, (self._scored, max(range(len(folder.contents.shards)), key=folder.shard_bytes)))
        may_fetch = not self._has(turn.shard) and turn.shard not in self._absent
        if may_fetch and not (self._make_room(turn.shard, set(trained.now)) and await self._fetch(turn)):
            self._absent.add(turn.shard)
        return [turn] if self._has(turn.shard) else []

    def _turn(self, epoch: int, shard: ShardId) -> Turn:
        folder = self._folders[shard[0]]
        return Turn(epoch=epoch, shard=shard, path=str(folder.path / folder.contents.shards[shard[1]][0].name))

    def _offer(self, now: Offered) -> None:
        if now != self._offered:
            mailbox.offer(self._scratch, now)
            self._offered = now

    def _has(self, shard: ShardId) -> bool:
        return self._folders[shard[0]].has_shard(shard[1])

    def _name(self, shard: ShardId) -> str:
        return next((corpus.name for corpus in self._node.corpora() if corpus.digest == shard[0]), shard[0][:16])

    def _forget(self, named: Set[str]) -> None:
        """Deletes corpora that the charter does not name, since the members that withdrew them want all copies gone."""
        self._folders = {digest: folder for digest, folder in self._folders.items() if digest in named}
        with disk_errors(self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            for path in self._folder.iterdir():
                if path.is_dir() and path.name not in named:
                    with suppress(FileNotFoundError):  # the supply of another corpus deletes it too
                        shutil.rmtree(path)

    # --- room on the disk -----------------------------------------------------------------------------------------

    def _largest_bytes(self) -> int:
        return max(
            folder.shard_bytes(number)
            for folder in self._folders.values()
            for number in range(len(folder.contents.shards))
        )

    def _at_once(self, spared: int) -> int:
        """The number of shards to draw from at once. They may fill half of the room that `spared` shards leave."""
        largest = self._largest_bytes()
        if 2 * largest > self._limit_bytes:
            raise DataError(
                f"shards of this run take up to {largest / 1e9:.2f} GB and two must fit, but --data-disk allows "
                f"{self._limit_bytes / 1e9:g} GB{' for each corpus' if self._only else ''}: allow more"
            )
        return min(_AT_ONCE, (self._limit_bytes - spared * largest) // (2 * largest))

    def _make_room(self, wanted: ShardId, kept: set[ShardId]) -> bool:
        """Deletes shards that are not needed, the oldest first. Returns whether the wanted one fits then."""
        held = [(digest, number) for digest, folder in self._folders.items() for number in folder.held_shards()]
        size = {shard: self._folders[shard[0]].shard_bytes(shard[1]) for shard in {*held, wanted}}
        total = sum(size[shard] for shard in {*held, wanted})
        for shard in sorted(set(held) - kept - {wanted}, key=self._age):
            if total <= self._limit_bytes:
                break
            self._folders[shard[0]].drop_shard(shard[1])
            total -= size[shard]
        return total <= self._limit_bytes

    def _age(self, shard: ShardId) -> float:
        return self._folders[shard[0]].written_s(shard[1])

    # --- fetching -------------------------------------------------------------------------------------------------

    async def _begin(self, corpus: Corpus) -> bool:
        """Gets a corpus's contents and the files that every peer needs. Returns whether they are here."""
        if corpus.digest in self._folders:
            return True
        if monotonic_s() < self._again_s.get(corpus.digest, 0.0):
            return False
        self._again_s[corpus.digest] = monotonic_s() + _TRY_AGAIN_S
        path = self._folder / corpus.digest
        folder = await fetch_contents(self._caller, self._node.donors(), corpus.digest, path, self._report)
        if folder is None or not await self._fetch_files(folder, folder.common, self._node.donors()):
            return False
        self._folders[corpus.digest] = folder
        self._giver.offer(folder)
        return True

    async def _fetch(self, turn: Turn) -> bool:
        folder = self._folders[turn.shard[0]]
        began_s = monotonic_s()
        if not await self._fetch_files(folder, folder.numbers_of(turn.shard[1]), self._donors_of(turn)):
            return False
        self._since_s, self._said = monotonic_s(), ""
        size = folder.shard_bytes(turn.shard[1])
        self._sink(
            events.ShardReady(
                corpus=self._name(turn.shard),
                shard=turn.shard[1],
                epoch=turn.epoch,
                bytes=size,
                seconds=monotonic_s() - began_s,
            )
        )
        return True

    async def _fetch_files(self, folder: CorpusFolder, numbers: range, donors: Sequence[PeerId]) -> bool:
        for number in filterfalse(folder.has, numbers):
            async with self._node.downloading:
                if not await FileFetch(self._caller, folder, number, self._liars, self._report).run(donors):
                    return False
        return True

    def _donors_of(self, turn: Turn) -> list[PeerId]:
        """The peers that owned the shard in earlier epochs, and some others."""
        peers, known = self._node.roster(), list(self._node.donors())
        earlier = range(max(0, turn.epoch - _EARLIER_EPOCHS), turn.epoch)
        likely = [owner(self._run_id, epoch, turn.shard, peers) for epoch in earlier] if peers else []
        first, others = known[: _MOST_DONORS // 2], known[_MOST_DONORS // 2 :]
        self._random.shuffle(others)
        found = dict.fromkeys((*likely, *first, *others))
        found.pop(self._caller.peer_id, None)
        return list(found)[:_MOST_DONORS]

    # --- telling --------------------------------------------------------------------------------------------------

    def _wait_for(self, what: str) -> None:
        if monotonic_s() - self._since_s >= PATIENCE_S:
            asked = len(self._node.donors())
            self._say(
                f"nobody gives {what} so far ({asked} peers known): start `tapestry bootstrap --corpus` with it; this "
                "peer keeps asking",
                holds_up="files",
            )

    def _say(self, text: str, holds_up: Literal["", "files"] = "") -> None:
        """Reports a text, but not twice in a row."""
        if text != self._said:
            self._said = text
            self._sink(events.Note(text=text, is_warning=True, holds_up=holds_up))

    def _report(self, peer: PeerId, reason: str) -> None:
        """Reports a donor's failure once: a busy donor is asked again and again."""
        if (peer, reason) not in self._reported and len(self._reported) < _MOST_REPORTS:
            self._reported.add((peer, reason))
            self._sink(events.Note(text=f"...{peer[-8:]} as a source of text: {reason}"))
