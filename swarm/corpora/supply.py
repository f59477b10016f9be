"""Keeps a peer's trainer supplied with shards of the run's shared text, within a limit on disk space.

A *shard* is one file of a corpus. In each step, the node:

1. plans the trainer's next *turns*, each of which reads one shard in one epoch (`reading_plan.py`);
2. offers the turns whose shards are on the disk to the trainer (`mailbox.py`);
3. fetches one missing shard from other peers (sources), after deleting old ones if necessary (`shard_cache.py`).

A failure is reported once, and the fetch is retried. Meanwhile the trainer continues with the shards that it has, and
a `TextSupply` event warns when it begins to repeat them.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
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
from swarm.corpora.mailbox import ScoredShard, ShardId, ShardOffer, TrainerProgress, Turn
from swarm.corpora.portions import MAX_MIXED_SHARDS
from swarm.corpora.reading_plan import ReadingPlan
from swarm.corpora.shard_cache import ShardCache
from swarm.errors import DataError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.tokens import Claims

_MAX_SOURCES = 8
_MAX_REPORTS = 1000
_MAX_HELD_OUT_SHARDS = 15
"""A trainer scores no more corpora than this."""
_POLL_EVERY_S = 2.0
_TRY_AGAIN_S = 10.0
_LONG_PAUSE_S = 60.0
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
    server: CorpusServer | None
    """Serves this peer's shards to other peers, or None if it passes none on."""
    node: NodeView
    folder: Path
    """The folder that holds all corpora."""
    scratch: Path
    """The folder through which the node and the trainer exchange offers and progress."""
    limit_bytes: int
    """The disk space that all shards together may take."""
    sink: events.Sink
    only_corpus: str | None = None
    """The digest of the one corpus to supply, or None to supply all."""
    scored_corpora: Sequence[str] = ()
    """The digests of the corpora whose held-out text the trainer scores. Earlier ones get disk space first."""
    recorded_corpus: str = ""
    """The digest of the one among them whose held-out loss goes into the records, or "" if there is none."""

    def __post_init__(self) -> None:
        self._cache = ShardCache(self.folder, self.limit_bytes)
        self._plan = ReadingPlan(self.run_id, self.caller.peer_id, self._cache)
        self._last_offer: ShardOffer | None = None
        self._bad_sources = set[PeerId]()
        self._random = Random(self.caller.peer_id)
        self._retry_at_s: dict[str, float] = {}
        """When to ask again for each corpus that no source supplied."""

        # The rest only decides what the user is told.
        self._last_supplied_s = monotonic_s()
        """When a shard last arrived, or none was missing."""
        self._finished_shards = set[ShardId]()
        """The shards that the trainer has finished since they arrived."""
        self._is_repeating = False
        """Whether the trainer has nothing left but shards that it has already read."""
        self._warned_corpus = ""
        """The name of the corpus, while the user has been warned that its text is being repeated."""
        self._last_warning = ""
        self._has_failed_to_delete = False
        self._reported_failures = set[tuple[PeerId, str]]()

    async def run(self) -> None:
        """Keep the trainer supplied until cancelled. Raises DataError if the shards can never fit the allowed space."""
        while True:
            try:
                pause_s = await self.step()
            except StateError as error:
                self._warn(f"{error}: this peer trains on with the shards it has")
                self._warn_if_repeating(f"no other shard can be saved ({error}): make room on the disk")
                pause_s = _LONG_PAUSE_S
            await asyncio.sleep(pause_s)

    async def step(self) -> float:
        """Update the trainer's offer, fetch at most one of its next shards, and return the seconds until the next step.

        Raises:
            StateError: The disk fails.
            DataError: Two shards do not fit into the allowed space.
        """
        corpora = self.node.corpora()
        await self._delete_withdrawn({corpus.digest for corpus in corpora})
        if not corpora:
            self._warn("the charter names no corpus any more: this peer needs --data to train on", holds_up="files")
        corpora = [corpus for corpus in corpora if self.only_corpus in (None, corpus.digest)]
        if not corpora:
            self._offer(ShardOffer(is_withdrawn=True))
            return _LONG_PAUSE_S

        are_opened = [await self._open_corpus(corpus) for corpus in corpora]
        if not any(are_opened):
            self._warn_if_overdue(f"corpus {corpora[0].name}")
            return _TRY_AGAIN_S
        return await self._offer_and_fetch()

    async def _delete_withdrawn(self, current_digests: set[str]) -> None:
        """Try to delete all other corpora. A failure must not hold up the offer, and the next step tries again.

        Windows may refuse while the trainer or a virus scanner has a shard open.
        """
        try:
            await asyncio.to_thread(self._cache.delete_withdrawn, current_digests)
        except StateError as error:
            if not self._has_failed_to_delete:
                self.sink(events.Note(text=f"withdrawn text is not deleted yet, and this peer keeps trying: {error}"))
            self._has_failed_to_delete = True
        else:
            self._has_failed_to_delete = False

    async def _offer_and_fetch(self) -> float:
        """Do the rest of a step, once at least one corpus is open."""
        progress = mailbox.read_progress(self.scratch)
        largest_shard_bytes = self._cache.largest_shard_bytes()
        held_out = await self._obtain_held_out(progress, largest_shard_bytes)
        mixed_shards = self._count_mixed_shards(largest_shard_bytes, len(held_out))

        portions = await asyncio.to_thread(self._plan.portions, self.node.corpora(), self.node.head(), self.node.claims)
        turns = await asyncio.to_thread(self._plan.next_turns, portions, progress, mixed_shards)
        missing = [turn for turn in turns if not self._cache.has(turn.shard)]
        # A portion is text from a few shards that are shuffled together, so the trainer gets all of them or none.
        incomplete_portions = {turn.portion for turn in missing if turn.portion}
        ready = tuple(turn for turn in turns if turn not in missing and turn.portion not in incomplete_portions)
        recorded_path = held_out[self.recorded_corpus].path if self.recorded_corpus in held_out else ""
        scored = self._choose_scored(held_out, ready)
        self._offer(ShardOffer(turns=ready, at_once=mixed_shards, held_out=recorded_path, scored=scored))
        self._note_progress(progress, ready)

        needed = {*progress.now, *(turn.shard for turn in (*turns, *held_out.values()))}
        if await self._fetch_next(missing, needed):
            return 0.0
        return self._report_and_choose_pause(missing)

    def _count_mixed_shards(self, largest_shard_bytes: int, held_out_shards: int) -> int:
        """Return how many shards the trainer may draw from at once. Raises DataError if not even two shards fit."""
        if 2 * largest_shard_bytes > self.limit_bytes:
            scope = " for each corpus" if self.only_corpus else ""
            raise DataError(
                f"shards of this run take up to {largest_shard_bytes / 1e9:.2f} GB and two must fit, but --data-disk "
                f"allows {self.limit_bytes / 1e9:g} GB{scope}: allow more"
            )
        # They may fill half of the space that the held-out shards leave. The other half is for their successors.
        available_bytes = self.limit_bytes - held_out_shards * largest_shard_bytes
        return min(MAX_MIXED_SHARDS, available_bytes // (2 * largest_shard_bytes))

    def _offer(self, shard_offer: ShardOffer) -> None:
        if shard_offer != self._last_offer:
            mailbox.write_offer(self.scratch, shard_offer)
            self._last_offer = shard_offer

    # --- fetching -----------------------------------------------------------------------------------------------------

    async def _open_corpus(self, corpus: Corpus) -> bool:
        """Fetch a corpus's list of files and its tokenizer if necessary, and return whether they are here."""
        if corpus.digest in self._cache.folders:
            return True
        if monotonic_s() < self._retry_at_s.get(corpus.digest, 0.0):
            return False
        self._retry_at_s[corpus.digest] = monotonic_s() + _TRY_AGAIN_S

        path = self.folder / corpus.digest
        folder = await fetch_contents(self.caller, self.node.sources(), corpus.digest, path, self._report_failure)
        if folder is None or not await self._fetch_files(folder, folder.common, self.node.sources()):
            return False
        self._cache.folders[corpus.digest] = folder
        if self.server is not None:
            self.server.offer(folder)
        return True

    async def _obtain_held_out(self, progress: TrainerProgress, largest_shard_bytes: int) -> dict[str, Turn]:
        """Return each corpus's largest shard by its digest, as far as these are available and fit a third of the space.

        All peers score the held-out text of these shards. Each call fetches only the first missing one, so that the
        trainer's first step does not wait for all of them.
        """
        wanted: dict[str, Turn] = {}
        fitting_shards = self.limit_bytes // largest_shard_bytes
        max_shards = min(fitting_shards // 3, _MAX_HELD_OUT_SHARDS)
        for digest in self.scored_corpora:
            folder = self._cache.folders.get(digest)
            if folder is not None and len(wanted) < max_shards:
                largest_shard = max(range(len(folder.contents.shards)), key=folder.shard_bytes)
                wanted[digest] = self._plan.make_turn(epoch=0, shard=(digest, largest_shard))

        offered = () if self._last_offer is None else self._last_offer.turns
        needed = {*progress.now, *(turn.shard for turn in (*offered, *wanted.values()))}
        for turn in wanted.values():
            if not self._cache.has(turn.shard) and turn.shard not in self._plan.unavailable:
                if self._cache.free_space_for(turn.shard, needed) and await self._fetch(turn):
                    break
                self._plan.unavailable.add(turn.shard)
        return {
            digest: turn
            for digest, turn in wanted.items()
            if self._cache.has(turn.shard) or turn.shard not in self._plan.unavailable
        }

    def _choose_scored(self, held_out: Mapping[str, Turn], ready: Sequence[Turn]) -> tuple[ScoredShard, ...]:
        """Return a shard to score for each corpus. Every shard holds some text out, so another one can stand in."""
        stand_ins = {turn.shard[0]: turn for turn in ready}
        turns = {**stand_ins, **held_out}
        return tuple(
            ScoredShard(corpus=self._corpus_name(digest), digest=digest, path=turns[digest].path)
            for digest in self.scored_corpora
            if digest in turns and self._cache.has(turns[digest].shard)
        )

    async def _fetch_next(self, missing: Sequence[Turn], needed: set[ShardId]) -> bool:
        """Fetch the first available shard of these turns, keeping the `needed` ones. Return whether one arrived."""
        for turn in missing:
            if not self._cache.free_space_for(turn.shard, needed):
                return False
            if await self._fetch(turn):
                return True
            self._plan.unavailable.add(turn.shard)
        return False

    async def _fetch(self, turn: Turn) -> bool:
        """Fetch the shard of a turn, and return whether that worked."""
        digest, number = turn.shard
        folder = self._cache.folders[digest]
        began_s = monotonic_s()
        if not await self._fetch_files(folder, folder.shard_file_numbers(number), self._choose_sources(turn.shard)):
            return False

        self._last_supplied_s = monotonic_s()
        self._last_warning = ""
        self._finished_shards.discard(turn.shard)
        self._retract_repeat_warning()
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
        recent_readers = [peer for peer in self._plan.recent_readers(shard) if peer in known]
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
                download = FileFetch(self.caller, folder, number, self._bad_sources, self._report_failure)
                if not await download.run(sources):
                    return False
        return True

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _corpus_name(self, digest: str) -> str:
        for corpus in self.node.corpora():
            if corpus.digest == digest:
                return corpus.name
        return digest[:16]

    def _note_progress(self, progress: TrainerProgress, ready: Sequence[Turn]) -> None:
        """Track which shards the trainer has finished, and whether it has any fresh text left."""
        self._finished_shards.update(progress.done)
        self._finished_shards.update(shard for _, shard in progress.portions)
        has_fresh_text = any(turn.portion or turn.shard not in self._finished_shards for turn in ready)
        self._is_repeating = bool(progress.now) and not has_fresh_text

    def _report_and_choose_pause(self, missing: Sequence[Turn]) -> float:
        """Update the warnings after a step that has fetched nothing, and return the seconds until the next step."""
        if self._plan.unavailable:
            self._warn_if_repeating(_NO_SOURCE)
        else:
            self._retract_repeat_warning()

        if missing:
            digest, _ = missing[0].shard
            self._warn_if_overdue(f"shards of corpus {self._corpus_name(digest)}")
            return _TRY_AGAIN_S
        if self._warned_corpus:  # Every other shard has been tried, but a server may be back by now.
            self._plan.unavailable.clear()
            return _TRY_AGAIN_S
        self._last_supplied_s = monotonic_s()
        return _POLL_EVERY_S

    def _warn_if_repeating(self, cause: str) -> None:
        """Warn once if the trainer is repeating text."""
        if self._is_repeating and not self._warned_corpus:
            self._warned_corpus = ", ".join(self._corpus_name(digest) for digest in self._cache.folders)
            self.sink(events.TextSupply(corpus=self._warned_corpus, cause=cause))

    def _retract_repeat_warning(self) -> None:
        """Report that the supply works again if the user was warned, and give all shards another chance."""
        if self._warned_corpus:
            self.sink(events.TextSupply(corpus=self._warned_corpus, cause=""))
            self._warned_corpus = ""
            self._plan.unavailable.clear()

    def _warn_if_overdue(self, what: str) -> None:
        if monotonic_s() - self._last_supplied_s >= PATIENCE_S:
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

    def _report_failure(self, peer: PeerId, reason: str) -> None:
        """Report a source's failure only once, because the same sources are asked again and again."""
        if (peer, reason) not in self._reported_failures and len(self._reported_failures) < _MAX_REPORTS:
            self._reported_failures.add((peer, reason))
            self.sink(events.Note(text=f"...{peer[-8:]} as a source of text: {reason}"))
