"""Keeps a peer's trainer supplied with shards of the run's shared text, within a limit on disk space.

A shard is one file of a corpus, and a *portion* is the part of a few shards that is assigned to one peer. The node
works out this peer's next portions (`portions.py`), fetches their shards, offers them to the trainer (`mailbox.py`),
and deletes old ones. The offer is a list of *turns*, each of which tells the trainer to read one shard in one epoch. A
peer that has no portion, for example because it has just joined, reads *spare* shards in a random order of its own.
Each corpus is stored in `STATE/corpora/DIGEST/`.

One shard is fetched at a time, from several peers (sources). A failure is reported once, and the fetch is retried.
Meanwhile the trainer continues with the shards that it has, and a `TextSupply` event warns when it begins to repeat
them.
"""

import asyncio
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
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
from swarm.corpora.portions import MAX_MIXED_SHARDS, ShardQueue, shuffled
from swarm.errors import DataError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.disk import disk_errors
from swarm.storage.tokens import Claims

_MAX_SOURCES = 8
_MAX_REPORTS = 1000
_POLL_EVERY_S = 2.0
_TRY_AGAIN_S = 10.0
_FULL_PAUSE_S = 60.0
"""The pause after the disk has failed or is full, and while the charter names no corpus to supply."""
PATIENCE_S = 60.0
"""How long the supply may go without receiving anything before it warns the user."""
_NO_SOURCE = "no peer gives other shards: check the connection, or ask the founder to start a server with the corpus"


@dataclass(frozen=True)
class NodeView:
    """The functions through which the supply learns the node's current view of the run."""

    corpora: Callable[[], Sequence[Corpus]]
    """Returns the corpora of the charter in force."""
    head: Callable[[], tuple[int, bytes]]
    """Returns the last committed round, and the digest of its record."""
    claims: Callable[[int], Claims | None]
    """Returns the tokens that each peer claimed in a round. It is called in a worker thread."""
    sources: Callable[[], Sequence[PeerId]]
    """Returns the peers to ask, most promising first. Those that this peer joined through may have whole corpora."""
    downloading: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Limits the node to one download of a file, because a source ends a peer's earlier stream when it asks again."""


@dataclass(kw_only=True, eq=False)
class ShardSupply:
    """Fetches, offers and deletes one peer's shards. `run` continues for as long as the node does."""

    run_id: str
    caller: Caller
    server: CorpusServer
    """Serves this peer's shards to other peers."""
    node: NodeView
    folder: Path
    """The folder that holds all corpora."""
    scratch: Path
    """The folder through which the node and the trainer exchange offers and progress."""
    limit_bytes: int
    """The disk space that all shards together may take."""
    sink: events.Sink
    only: str | None = None
    """The digest of the one corpus to supply, or None to supply all."""
    scored: str = ""
    """The digest of the corpus that has the held-out text on which all peers score the model, or "" if none has."""

    def __post_init__(self) -> None:
        self._folders: dict[str, CorpusFolder] = {}
        """The corpora whose list of files and common files have arrived, by digest."""
        self._bad_sources = set[PeerId]()
        self._random = Random(self.caller.peer_id)
        self._last_offer: ShardOffer | None = None
        self._unavailable = set[ShardId]()
        """The shards that no source had when asked. Other shards are preferred for now."""
        self._retry_at_s: dict[str, float] = {}
        """When to ask again for each corpus that no source supplied."""

        self._queue = ShardQueue(self.run_id, {})
        self._queue_inputs: tuple[list[Corpus], float] = ([], 0.0)
        """The corpora that the queue was built for, and their share."""
        self._head = (0, b"")
        self._spare_order = lru_cache(2)(self._shuffle_spares)

        self._supplied_s = monotonic_s()
        """When a shard last arrived, or none was missing."""
        self._finished_shards = set[ShardId]()
        """The shards that the trainer has finished since they arrived."""
        self._is_used_up = False
        """Whether the trainer has nothing left but spare shards that it has already read."""
        self._repeating_corpus = ""
        """The name of the corpus, while the user has been warned that its text is being repeated."""
        self._last_warning = ""
        self._reported = set[tuple[PeerId, str]]()

    async def run(self) -> None:
        """Keep the trainer supplied until cancelled. Raises DataError if the shards can never fit the allowed space."""
        while True:
            try:
                pause_s = await self.step()
            except StateError as error:
                self._warn(f"{error}: this peer trains on with the shards it has")
                self._report_repeats(f"no other shard can be saved ({error}): make room on the disk")
                pause_s = _FULL_PAUSE_S
            await asyncio.sleep(pause_s)

    async def step(self) -> float:
        """Update the trainer's offer, fetch at most one of its next shards, and return the seconds until the next step.

        Raises:
            StateError: The disk fails.
            DataError: Two shards do not fit into the allowed space.
        """
        corpora = self.node.corpora()
        await asyncio.to_thread(self._delete_withdrawn, {corpus.digest for corpus in corpora})
        if not corpora:
            self._warn("the charter names no corpus any more: this peer needs --data to train on", holds_up="files")
        corpora = [corpus for corpus in corpora if self.only in (None, corpus.digest)]
        if not corpora:
            self._offer(ShardOffer(is_withdrawn=True))
            return _FULL_PAUSE_S

        are_opened = [await self._open_corpus(corpus) for corpus in corpora]
        if not any(are_opened):
            self._warn_if_overdue(f"corpus {corpora[0].name}")
            return _TRY_AGAIN_S

        progress = mailbox.read_progress(self.scratch)
        largest_bytes = max(self._shard_bytes(shard) for shard in self._all_shards(self._folders))
        held_out = await self._obtain_held_out(progress, largest_bytes)
        at_once = self._count_at_once(largest_bytes, has_held_out=held_out is not None)

        portions = await asyncio.to_thread(self._portions, self.node.corpora(), self.node.head())
        turns = await asyncio.to_thread(self._next_turns, portions, progress, at_once)
        missing = [turn for turn in turns if not self._has(turn.shard)]
        # The shards of a portion are shuffled together, so the trainer gets either all of them or none.
        incomplete = {turn.portion for turn in missing if turn.portion}
        ready = tuple(turn for turn in turns if turn not in missing and turn.portion not in incomplete)
        self._offer(ShardOffer(turns=ready, at_once=at_once, held_out=held_out.path if held_out else ""))
        self._note_progress(progress, ready)

        needed = {*progress.now, *(turn.shard for turn in turns)}
        if held_out is not None:
            needed.add(held_out.shard)
        return await self._fetch_next(missing, needed)

    async def _fetch_next(self, missing: Sequence[Turn], needed: set[ShardId]) -> float:
        """Fetch the first available shard of these turns, keeping the `needed` ones. Return the seconds to wait."""
        for turn in missing:
            if not self._free_space(turn.shard, needed):
                break
            if await self._fetch(turn):
                return 0.0
            self._unavailable.add(turn.shard)

        self._report_repeats(_NO_SOURCE if self._unavailable else "")
        if missing:
            digest, _ = missing[0].shard
            self._warn_if_overdue(f"shards of corpus {self._corpus_name(digest)}")
            return _TRY_AGAIN_S
        if self._repeating_corpus:  # Every other shard has been tried, but a server may be back by now.
            self._unavailable.clear()
            return _TRY_AGAIN_S
        self._supplied_s = monotonic_s()
        return _POLL_EVERY_S

    # --- choosing shards ----------------------------------------------------------------------------------------------

    def _portions(self, corpora: Sequence[Corpus], head: tuple[int, bytes]) -> list[Portion]:
        """Return this peer's portions according to the records, except those that were unavailable in this round."""
        self._update_queue(corpora)
        has_reached_head = self._queue.replay_to(head, self.node.claims)
        portions = self._queue.portions(self.caller.peer_id) if has_reached_head else []

        if head != self._head:  # Try the shards of portions again once in every round.
            self._head = head
            for portion in portions:
                self._unavailable.difference_update(portion.shards)
        return [portion for portion in portions if self._unavailable.isdisjoint(portion.shards)]

    def _update_queue(self, corpora: Sequence[Corpus]) -> None:
        """Rebuild the queue if the corpora that this supply has opened, or their share, have changed."""
        opened = [corpus for corpus in corpora if corpus.digest in self._folders]
        total_share = sum(corpus.share for corpus in corpora)
        share = sum(corpus.share for corpus in opened) / total_share if total_share else 1.0
        if (opened, share) == self._queue_inputs:
            return

        # A node does not parse a corpus's manifest, so it assumes that a shard's tokens are proportional to its bytes.
        tokens: dict[ShardId, int] = {}
        for corpus in opened:
            sizes = [files[0].bytes for files in self._folders[corpus.digest].contents.shards]
            total_bytes = max(1, sum(sizes))
            for number, size_bytes in enumerate(sizes):
                tokens[corpus.digest, number] = max(1, corpus.tokens * size_bytes // total_bytes)
        self._queue = ShardQueue(self.run_id, tokens, share)
        self._queue_inputs = (opened, share)

    def _next_turns(self, portions: Sequence[Portion], progress: TrainerProgress, at_once: int) -> list[Turn]:
        """Return what the trainer should read next: its portions, and then spare shards.

        The trainer draws from `at_once` shards at a time. The result covers up to twice as many, so that their
        successors are downloaded in advance.
        """
        max_shards = 2 * at_once
        turns: list[Turn] = []
        shards = set[ShardId]()
        for portion in portions:
            portion_turns = (self._turn(portion.epoch, shard, portion) for shard in portion.shards)
            unread = list(islice(filterfalse(progress.has_read, portion_turns), at_once))
            with_portion = shards | {turn.shard for turn in unread}
            if len(with_portion) > max_shards:
                break
            turns += unread
            shards = with_portion

        spares: dict[ShardId, Turn] = {}
        for epoch, shard in self._unread_spares(progress):
            shards.add(shard)
            if len(shards) > max_shards:
                return [*turns, *spares.values()]
            spares.setdefault(shard, self._turn(epoch, shard))

        if not spares and self._unavailable:  # Every shard was unavailable, so begin again with all of them.
            self._unavailable.clear()
            return self._next_turns(portions, progress, at_once)
        return [*turns, *spares.values()]

    def _unread_spares(self, progress: TrainerProgress) -> Iterator[tuple[int, ShardId]]:
        """Yield the available spare shards with their epochs, for the rest of this epoch and all of the next."""
        for epoch in (progress.epoch, progress.epoch + 1):
            skipped = set(self._unavailable)
            if epoch == progress.epoch:
                skipped.update(progress.done)
            for shard in self._spare_order(epoch, tuple(self._folders)):
                if shard not in skipped:
                    yield epoch, shard

    def _shuffle_spares(self, epoch: int, digests: tuple[str, ...]) -> list[ShardId]:
        """Return this peer's own order of all shards in an epoch."""
        return shuffled(self._all_shards(digests), f"{self.caller.peer_id} {epoch}")

    async def _obtain_held_out(self, progress: TrainerProgress, largest_bytes: int) -> Turn | None:
        """Return the shard with the run's held-out text, if it can be fetched and leaves space for two others.

        It is fetched before all others, because a trainer reads the held-out text when it starts.
        """
        folder = self._folders.get(self.scored)
        if folder is None or 3 * largest_bytes > self.limit_bytes:
            return None

        largest_shard = max(range(len(folder.contents.shards)), key=folder.shard_bytes)
        turn = self._turn(0, (self.scored, largest_shard))
        if not self._has(turn.shard) and turn.shard not in self._unavailable:
            was_fetched = self._free_space(turn.shard, set(progress.now)) and await self._fetch(turn)
            if not was_fetched:
                self._unavailable.add(turn.shard)
        return turn if self._has(turn.shard) else None

    def _turn(self, epoch: int, shard: ShardId, portion: Portion | None = None) -> Turn:
        digest, number = shard
        folder = self._folders[digest]
        tokens_file = folder.contents.shards[number][0]
        return Turn(epoch=epoch, shard=shard, path=str(folder.path / tokens_file.name), portion=portion)

    def _offer(self, shard_offer: ShardOffer) -> None:
        if shard_offer != self._last_offer:
            mailbox.write_offer(self.scratch, shard_offer)
            self._last_offer = shard_offer

    def _note_progress(self, progress: TrainerProgress, ready: Sequence[Turn]) -> None:
        """Track which shards the trainer has finished, and whether it has any fresh text left."""
        self._finished_shards.update(progress.done)
        self._finished_shards.update(shard for _, shard in progress.portions)
        has_fresh_text = any(turn.portion or turn.shard not in self._finished_shards for turn in ready)
        self._is_used_up = bool(progress.now) and not has_fresh_text

    # --- the disk -----------------------------------------------------------------------------------------------------

    def _all_shards(self, digests: Iterable[str]) -> Iterator[ShardId]:
        for digest in digests:
            for number in range(len(self._folders[digest].contents.shards)):
                yield digest, number

    def _has(self, shard: ShardId) -> bool:
        digest, number = shard
        return self._folders[digest].has_shard(number)

    def _shard_bytes(self, shard: ShardId) -> int:
        digest, number = shard
        return self._folders[digest].shard_bytes(number)

    def _arrival_s(self, shard: ShardId) -> float:
        digest, number = shard
        return self._folders[digest].written_s(number)

    def _count_at_once(self, largest_bytes: int, *, has_held_out: bool) -> int:
        """Return how many shards the trainer may draw from at once. Raises DataError if not even two shards fit.

        Args:
            largest_bytes: The size of the largest shard.
        """
        if 2 * largest_bytes > self.limit_bytes:
            raise DataError(
                f"shards of this run take up to {largest_bytes / 1e9:.2f} GB and two must fit, but --data-disk allows "
                f"{self.limit_bytes / 1e9:g} GB{' for each corpus' if self.only else ''}: allow more"
            )
        # They may fill half of the space that the held-out shard leaves. The other half is for their successors.
        available_bytes = self.limit_bytes - largest_bytes if has_held_out else self.limit_bytes
        return min(MAX_MIXED_SHARDS, available_bytes // (2 * largest_bytes))

    def _free_space(self, wanted: ShardId, needed: set[ShardId]) -> bool:
        """Delete shards that are not needed, oldest first, until the wanted one fits. Return whether it does."""
        on_disk: list[ShardId] = []
        for digest, folder in self._folders.items():
            on_disk += [(digest, number) for number in folder.held_shards()]
        total_bytes = sum(self._shard_bytes(shard) for shard in {*on_disk, wanted})

        for shard in sorted(set(on_disk) - needed - {wanted}, key=self._arrival_s):
            if total_bytes <= self.limit_bytes:
                break
            digest, number = shard
            self._folders[digest].drop_shard(number)
            total_bytes -= self._shard_bytes(shard)
        return total_bytes <= self.limit_bytes

    def _delete_withdrawn(self, current: Set[str]) -> None:
        """Delete all corpora but the current ones, because the members that withdrew a corpus want every copy gone."""
        self._folders = {digest: folder for digest, folder in self._folders.items() if digest in current}
        with disk_errors(self.folder):
            self.folder.mkdir(parents=True, exist_ok=True)
            for path in self.folder.iterdir():
                if path.is_dir() and path.name not in current:
                    with suppress(FileNotFoundError):  # The supply of another corpus may be deleting it too.
                        shutil.rmtree(path)

    # --- fetching -----------------------------------------------------------------------------------------------------

    async def _open_corpus(self, corpus: Corpus) -> bool:
        """Fetch a corpus's list of files and its common files if necessary, and return whether they are here."""
        if corpus.digest in self._folders:
            return True
        if monotonic_s() < self._retry_at_s.get(corpus.digest, 0.0):
            return False
        self._retry_at_s[corpus.digest] = monotonic_s() + _TRY_AGAIN_S

        path = self.folder / corpus.digest
        folder = await fetch_contents(self.caller, self.node.sources(), corpus.digest, path, self._report)
        if folder is None or not await self._fetch_files(folder, folder.common, self.node.sources()):
            return False
        self._folders[corpus.digest] = folder
        self.server.offer(folder)
        return True

    async def _fetch(self, turn: Turn) -> bool:
        """Fetch the shard of a turn, and return whether that worked."""
        digest, number = turn.shard
        folder = self._folders[digest]
        began_s = monotonic_s()
        if not await self._fetch_files(folder, folder.shard_file_numbers(number), self._choose_sources(turn.shard)):
            return False

        self._supplied_s = monotonic_s()
        self._last_warning = ""
        self._finished_shards.discard(turn.shard)
        self._report_repeats("")
        self.sink(
            events.ShardReady(
                corpus=self._corpus_name(digest),
                shard=number,
                epoch=turn.epoch,
                bytes=folder.shard_bytes(number),
                seconds=monotonic_s() - began_s,
            )
        )
        return True

    def _choose_sources(self, shard: ShardId) -> list[PeerId]:
        """Return the peers to ask: those that were dealt the shard, then the most promising, then random others."""
        known = list(self.node.sources())
        recent_readers = [peer for peer in self._queue.recent_readers.get(shard, ()) if peer in known]
        promising = known[: _MAX_SOURCES // 2]
        others = known[_MAX_SOURCES // 2 :]
        self._random.shuffle(others)

        ranked = dict.fromkeys((*recent_readers, *promising, *others))
        return [peer for peer in ranked if peer != self.caller.peer_id][:_MAX_SOURCES]

    async def _fetch_files(self, folder: CorpusFolder, numbers: range, sources: Sequence[PeerId]) -> bool:
        """Fetch those of these files that are missing, and return whether all of them are now here."""
        for number in numbers:
            if folder.has(number):
                continue
            async with self.node.downloading:
                if not await FileFetch(self.caller, folder, number, self._bad_sources, self._report).run(sources):
                    return False
        return True

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _corpus_name(self, digest: str) -> str:
        for corpus in self.node.corpora():
            if corpus.digest == digest:
                return corpus.name
        return digest[:16]

    def _report_repeats(self, cause: str) -> None:
        """Warn once if the trainer is repeating text for this cause. An empty cause retracts the warning."""
        if cause and self._is_used_up and not self._repeating_corpus:
            self._repeating_corpus = ", ".join(self._corpus_name(digest) for digest in self._folders)
            self.sink(events.TextSupply(corpus=self._repeating_corpus, cause=cause))
        elif self._repeating_corpus and not cause:
            self.sink(events.TextSupply(corpus=self._repeating_corpus, cause=""))
            self._repeating_corpus = ""
            self._unavailable.clear()

    def _warn_if_overdue(self, what: str) -> None:
        if monotonic_s() - self._supplied_s >= PATIENCE_S:
            known = len(self.node.sources())
            self._warn(
                f"nobody gives {what} so far ({known} peers known): start `tapestry bootstrap --corpus` with it; this "
                "peer keeps asking",
                holds_up="files",
            )

    def _warn(self, text: str, holds_up: Literal["", "files"] = "") -> None:
        """Warn the user, but not with the same text twice in a row."""
        if text != self._last_warning:
            self._last_warning = text
            self.sink(events.Note(text=text, is_warning=True, holds_up=holds_up))

    def _report(self, peer: PeerId, reason: str) -> None:
        """Report a source's failure only once, because the same sources are asked again and again."""
        if (peer, reason) not in self._reported and len(self._reported) < _MAX_REPORTS:
            self._reported.add((peer, reason))
            self.sink(events.Note(text=f"...{peer[-8:]} as a source of text: {reason}"))
