"""Brings a peer to the swarm's newest state (its head), starting from nothing or from an older head.

The peer makes passes with the following steps, using other peers (sources), until it has caught up:

1. It fetches, verifies and saves the records after its own head (`client.py`).
2. It fetches the results of the missed rounds (`collected_results.py`) and replays their outer steps, if that is cheap.
3. Otherwise it downloads the newest state in pieces, from all sources at once (`download.py`).

Rounds continue during a download. Because the outer step works chunk by chunk, the pieces that have arrived can take
the same steps (`partial.py`), and the download then continues with the newer state.

No source is trusted. Each result and each piece is checked against a digest that a quorum has signed.

The *results* of a round are its averaged chunks, and a *piece* is one chunk of one of the state's vectors. A source can
*pin* a state, which keeps it available while its own head moves on. A *survey* asks all sources for their heads.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import cycle

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.net.tasks import first_of
from swarm.storage.head import Head, replay_round
from swarm.storage.store import Store
from swarm.storage.stored_chain import StoredChain, keep_results
from swarm.sync.client import ChainClient
from swarm.sync.collected_results import CollectedResults
from swarm.sync.download import Download
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore
from swarm.sync.survey import Survey, survey

_MAX_PASSES = 6
"""The maximum number of passes, in case rounds commit faster than a pass. The leader then supplies the last records."""
_ROUNDS_AT_ONCE = 8
_BYTES_AT_ONCE = 2**22
"""Small results of several rounds are fetched concurrently. If trainers do not wait, rounds follow each other without a
pause, and a peer that paid a round trip for each would never catch up."""
_LONG_ROUND_S = 30.0
"""With rounds this long, a download moves to the new state at every commit. With shorter ones, sources pin a state."""
_MAX_PINNED_DOWNLOAD_S = 300.0
"""The download of a pinned state moves to a newer one after this time."""
_COLLECTED_BYTES = 2**28
"""It also moves once the results of the rounds since that state take this much memory."""
_POLLS_PER_ROUND = 20
_MIN_POLL_S = 0.5
_REPORT_EVERY_S = 15.0

ChooseSources = Callable[[ChainPosition], Awaitable[Sequence[PeerId]]]
"""Returns the sources to ask in one pass, given the end of the verified chain."""


@dataclass(frozen=True)
class CaughtUp:
    """The head that this peer has reached, and whether it got there by replaying rather than downloading."""

    head: Head
    replayed: bool
    bytes_received: int


class _PassOutcome(Enum):
    """What one pass has achieved for the state."""

    REPLAYED_ALL = auto()
    NEW_PIECES = auto()
    OTHER = auto()
    """The pass has replayed only some rounds, replayed them as a last resort, or achieved nothing."""


class CatchUp:
    """One peer's effort to catch up. `run` may be called again with the head that it has reached."""

    def __init__(
        self,
        run: Run,
        store: Store,
        caller: Caller,
        sources: Sequence[PeerId] | ChooseSources,
        partials: DownloadStore,
        sink: events.Sink,
    ) -> None:
        self._run = run
        self._store = store
        self._caller = caller
        self._sources = sources
        self._partials = partials
        self._sink = sink
        self.records = StoredChain(run, store, ChainPosition.genesis(run))
        """The verified records, which may reach beyond the head."""
        self._client = ChainClient(self.records, self._report_progress, self._log)
        self.answers = Survey()
        """The sources' answers to the latest survey."""
        self.is_queued = False
        """Whether a source of the last download was too busy to serve this peer."""
        self._results = CollectedResults(run, store, self.records, caller, sources=lambda: self.answers.sources)
        self._head: Head | None = None
        self._has_loaded_records = False
        self._has_downloaded = False
        self._is_download_unsaved = False
        self._piece_bytes = 0
        self._reported_s = monotonic_s()

    @property
    def received_bytes(self) -> int:
        """The size of all records, results and pieces that have arrived."""
        return self._client.received_bytes + self._results.received_bytes + self._piece_bytes

    async def run(self, head: Head | None, *, start: ChainPosition | None = None) -> CaughtUp:
        """Reach the newest state that a quorum has signed and the sources can supply. `records` may reach further.

        Args:
            head: This peer's current head, if any. It is released once there is a later one, so that two states never
                pile up. The returned head has its own pins.
            start: Without a head, the position from which records are verified. The default is the charter.

        Raises:
            NetworkError: A state is needed, but the sources supply none. The given head is unchanged.
            StateError: The disk fails.
        """
        self._head = head
        try:
            return await self._catch_up(start)
        except asyncio.CancelledError:
            if self._head is not None and self._head is not head:
                self._keep_unsaved_download(self._head)
            raise
        finally:
            if self._head is not head:
                self._replace_head(None)

    def _keep_unsaved_download(self, head: Head) -> None:
        """Turn a downloaded state that is only in memory back into a download, which a stopping peer saves."""
        if self._is_download_unsaved and self._partials.target() is None:
            self._partials.begin_from(Target(head.round, head.state_digest), head.vectors)

    async def _catch_up(self, start: ChainPosition | None) -> CaughtUp:
        initial_head = self._head
        if not self._has_loaded_records:
            if initial_head is not None:
                start = initial_head.position
            await self.records.load(start or self.records.start)
            self._has_loaded_records = True

        await self._run_passes()

        is_stuck = self._head is initial_head and self._head_round < self.records.position.round
        if self._head is None or is_stuck:
            raise NetworkError(
                f"none of {len(self.answers.sources)} peers gave a state that its quorum signed{self.answers.reasons}"
            )
        return CaughtUp(self._head.pin(), replayed=not self._has_downloaded, bytes_received=self.received_bytes)

    async def _run_passes(self) -> None:
        """Fetch records and then replay or download, until the head is at the last record or nothing changes."""
        counted_passes = 0
        outcome = _PassOutcome.OTHER
        while counted_passes < _MAX_PASSES:
            progress_before = (self._head_round, self.records.position)
            if outcome is not _PassOutcome.REPLAYED_ALL:
                await self._sync_records()
            elif self.answers.sources:
                # This peer is nearly there, so ask only the best source. Waiting for silent ones would cost time.
                await self._client.fetch(self._caller, self.answers.sources[0])
            # After a rollback, nobody keeps the old chain's states, so the caller has to switch chains first.
            if self._head_round == self.records.position.round or self._client.is_rolled_back:
                return

            outcome = await self._advance_state()
            if outcome is _PassOutcome.NEW_PIECES:
                continue  # A download may take any number of passes, as long as it makes progress.

            has_progressed = progress_before != (self._head_round, self.records.position)
            if counted_passes > 0 and not has_progressed:
                return
            counted_passes += 1

    async def _advance_state(self) -> _PassOutcome:
        """Try the cheaper of replaying and downloading first, and the other one if that fails."""
        prefers_replay = self._is_replay_cheap()
        if prefers_replay and await self._replay():
            return _PassOutcome.REPLAYED_ALL
        if await self._download():
            return _PassOutcome.NEW_PIECES
        if not prefers_replay:
            await self._replay()
        return _PassOutcome.OTHER

    def _is_replay_cheap(self) -> bool:
        """Return whether to replay: sources usually keep that many results, or they are smaller than the state."""
        unfetched_rounds = self.records.position.round - self._head_round - self._results.round_count
        rounds_per_state = self._run.state_bytes // self._round_results_bytes
        return self._head is not None and unfetched_rounds <= max(self._run.kept_rounds, rounds_per_state)

    def _replace_head(self, head: Head | None) -> None:
        if self._head is not None:
            self._head.release()
        self._head = head

    @property
    def _round_results_bytes(self) -> int:
        """The size of one round's results. No round has more than the first."""
        return self._run.of_round(1).encoded_bytes_total

    @property
    def _head_round(self) -> int:
        """The round of the head, or -1 if this peer has no state yet."""
        return -1 if self._head is None else self._head.round

    # --- records ------------------------------------------------------------------------------------------------------

    async def _sync_records(self) -> None:
        """Ask all sources for their heads, and fetch their new records."""
        await self._survey()
        answers = self.answers
        # Records up to the head must stay. Replacing those is a switch of chains, which the caller makes.
        floor = max(self._head_round, self.records.start.round)
        await self._client.sync(self._caller, answers.statuses, floor=floor)

        # If that was not enough, try the silent sources too, because they may only have a slow link.
        silent_sources = answers.sources[len(answers.statuses) :]
        for source in silent_sources:
            # `furthest` is the highest round that any source has claimed, and negative if none has answered.
            has_all_claimed = 0 <= answers.furthest <= self.records.position.round
            if not has_all_claimed:
                await self._client.fetch(self._caller, source)

    async def _survey(self) -> None:
        sources = self._sources if isinstance(self._sources, Sequence) else await self._sources(self.records.position)
        self.answers = await survey(self._caller, sources)

    # --- results ------------------------------------------------------------------------------------------------------

    async def _collect_with_retry(self, number: int, chunks: Sequence[int] | None = None) -> bool:
        """Collect a round's results, retrying with fresh sources because missing ones cost a far larger download."""
        if await self._results.collect(number, chunks):
            return True
        await self._survey()
        return await self._results.collect(number, chunks)

    async def _replay(self) -> bool:
        """Apply the missed rounds in order, and return whether all of them could be applied.

        No checkpoint is written, because the results are kept like those of any other round.
        """
        run = self._run
        last_round = self.records.position.round
        rounds_at_once = min(_ROUNDS_AT_ONCE, _BYTES_AT_ONCE // self._round_results_bytes)
        prefetched_round = 0
        while self._head is not None and self._head.round < last_round:
            head = self._head
            number = head.round + 1
            decided = self.records.after(head.position)
            if decided is None:
                self.records.cut(head.position)  # The record is damaged on disk, and the next pass fetches it again.
                return True

            if number > prefetched_round:
                prefetched_round = min(last_round, head.round + rounds_at_once)
                await asyncio.gather(*map(self._results.collect, range(number, prefetched_round + 1)))
            if not await self._collect_with_retry(number):
                return False

            results = [data for _, data in sorted(self._results.pop(decided.digest).items())]
            new_head = await replay_round(run, head.pin(), decided, results)
            if new_head is None:
                self._log(f"round {number} does not replay to the state its quorum signed; downloading instead")
                return False
            self._replace_head(new_head)
            if not decided.value.keeps_base:
                await keep_results(self._store, number, decided.digest, results)
            if number < last_round:
                self._report_progress(f"replaying missed rounds: round {number} of {last_round}")

        if self._head_round == last_round:
            await self._partials.clear()
        return self._head_round == last_round

    # --- the state ----------------------------------------------------------------------------------------------------

    async def _download(self) -> bool:
        """Download until the state is complete or outdated, or the sources fail. Return whether new pieces arrived."""
        await self._roll_forward()
        newest = self.records.position
        download = await self._download_at(newest)
        if download.was_offered or not download.is_refused:
            return download.has_new_pieces

        # Nobody has that state. Unless the run has simply moved on, settle for an older one.
        await self._sync_records()
        if self.records.position == newest:
            for older in self._older_states():
                download = await self._download_at(older)
                if download.was_offered:
                    break
        return download.has_new_pieces

    def _older_states(self) -> list[ChainPosition]:
        """Return the states to try if no source has the newest: the previous one and their own, newest first."""
        newest = self.records.position
        partial_target = self._partials.target()
        candidates: list[ChainPosition | None] = []
        if newest.round and self.answers.furthest >= newest.round:
            candidates.append(self.records.at(newest.round - 1))
        for status in self.answers.statuses.values():
            # Give up the pieces of a later state only if the founders have rolled that state back.
            would_lose_pieces = partial_target is not None and status.head < partial_target.round
            if would_lose_pieces and status.term <= newest.voter_set.term:
                continue
            if self._client.has(status):
                candidates.append(self.records.at(status.head))

        min_round = max(self._head_round + 1, self.records.start.round)
        by_round: dict[int, ChainPosition] = {}
        for candidate in candidates:
            if candidate is not None and min_round <= candidate.round < newest.round:
                by_round[candidate.round] = candidate
        return [by_round[number] for number in sorted(by_round, reverse=True)]

    async def _roll_forward(self) -> None:
        """Apply the rounds since an unfinished download's state to its pieces, as far as sources supply the results."""
        target = self._partials.target()
        last_round = self.records.position.round
        if target is None or not self.records.start.round <= target.round < last_round:
            return

        partial = await self._partials.open(target)
        for number in range(target.round + 1, last_round + 1):
            if not partial.verified and not partial.unchecked:
                break
            before = self.records.at(number - 1)
            decided = None if before is None else self.records.after(before)
            if decided is None or not await self._collect_with_retry(number, self._partials.steppable_chunks(partial)):
                break  # The pieces stay until a source shows a newer state, so an outage costs none of them.
            await self._partials.step(partial, decided, self._results.pop(decided.digest))
        self._results.clear()

    async def _download_at(self, wanted: ChainPosition) -> Download:
        """Download the pieces of one state, and make it the head if they are complete."""
        has_long_rounds = self.records.position.rules.charter.training.round_seconds >= _LONG_ROUND_S
        # A download that *follows* the run moves to the new state at each commit, so sources need not pin this one.
        follows = has_long_rounds and wanted == self.records.position
        target = Target(wanted.round, wanted.state_digest)
        bad_sources = set(self._partials.bad_sources)
        download = Download(self._run, self._caller, self._partials, target, bad_sources, self._sink, follows=follows)

        await first_of(download.run(self.answers.sources), self._until_outdated(download))
        self._piece_bytes += download.received_bytes
        self.is_queued = download.is_queued
        if download.vectors is not None:
            vectors = await self._partials.finish(self._store)
            self._replace_head(Head.at(wanted, vectors, download.leaves))
            self._has_downloaded = True
            self._is_download_unsaved = self._store.deferred.unsaved_round == wanted.round
        return download

    async def _until_outdated(self, download: Download) -> None:
        """Follow the rounds during a download, and return when the download should move to a newer state."""
        began_s = monotonic_s()
        first_round = self.records.position.round
        round_s = self.records.position.rules.charter.training.round_seconds or self._run.of_round(1).vector_transfer_s
        current_sources = [source for source, status in self.answers.statuses.items() if status.head >= first_round - 1]

        collected_round = first_round
        for source in cycle(current_sources or self.answers.sources):
            await asyncio.sleep(max(_MIN_POLL_S, round_s / _POLLS_PER_ROUND))
            await self._client.fetch(self._caller, source)
            while collected_round < self.records.position.round:
                collected_bytes = (collected_round - first_round) * self._round_results_bytes
                elapsed_s = monotonic_s() - began_s
                if download.follows or collected_bytes > _COLLECTED_BYTES or elapsed_s > _MAX_PINNED_DOWNLOAD_S:
                    return
                # Collect the results right away, because sources keep them for only a few rounds.
                collected_round += 1
                await self._results.collect(collected_round)

    def _report_progress(self, text: str) -> None:
        if monotonic_s() - self._reported_s >= _REPORT_EVERY_S:
            self._reported_s = monotonic_s()
            self._sink(events.Note(text=text, holds_up="peer"))

    def _log(self, text: str) -> None:
        self._sink(events.Note(text=text))
