"""Brings a peer to the swarm's head, from nothing or from an older head.

    records     verified from the head on, and saved at once                         client.py
    replay      the results of missed rounds, unless the state has fewer bytes       results.py
    download    pieces of the newest state, from all donors at once                  download.py

Rounds go on during a download. The outer step works chunk by chunk, so the pieces that are here take the same steps
(`partial.py`). The download then goes on with the newer state.

Trust comes from the records alone. Each result and each piece is checked against a digest that a quorum signed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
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
from swarm.storage.stored_chain import Archive, StoredChain
from swarm.sync.client import ChainClient, Survey, survey
from swarm.sync.download import Download
from swarm.sync.partial import DownloadStore, Target
from swarm.sync.results import fetch_results
from swarm.vector.grid import Buffer

_MAX_PASSES = 6
"""Most tries to catch up with rounds that are quicker than a try. The leader hands over the last records."""
_ROUNDS_AT_ONCE = 8
_BYTES_AT_ONCE = 2**22
"""Small results of several rounds are fetched side by side. Where trainers do not wait, rounds follow each other
without a pause, and a peer that pays a round trip for each would never catch up."""
_LONG_ROUND_S = 30.0
"""With rounds of this length a download moves on at every commit. With quicker ones, donors hold a state for it."""
_HELD_FOR_S = 300.0
_COLLECTED_BYTES = 2**28
"""The download of a held state moves on after this time, or once the results since then take this much memory."""
_POLLS_PER_ROUND = 20
_MIN_POLL_S = 0.5
_REPORT_EVERY_S = 15.0

ChooseDonors = Callable[[ChainPosition], Awaitable[Sequence[PeerId]]]
"""Names the donors for one look; gets the end of the verified chain."""


@dataclass(frozen=True)
class CaughtUp:
    """The head that this peer has reached, and how."""

    head: Head
    replayed: bool
    bytes_received: int


class CatchUp:
    """One peer's way to the head. `run` may be repeated, with the head that it has reached."""

    def __init__(
        self,
        run: Run,
        store: Store,
        caller: Caller,
        donors: Sequence[PeerId] | ChooseDonors,
        partials: DownloadStore,
        sink: events.Sink,
    ) -> None:
        self._run = run
        self._store = store
        self._caller = caller
        self._donors = donors
        self._partials = partials
        self._sink = sink
        self.records = StoredChain(run, store, ChainPosition.genesis(run))
        """The verified records, which may reach beyond the head."""
        self._client = ChainClient(self.records, self._report_progress, self._log)
        self.answers = Survey()
        self._state_bytes = 0
        self.is_queued = False
        """Whether a donor of the last download had no place for this peer yet."""
        self._head: Head | None = None
        self._has_begun = self._has_downloaded = False
        self._collected: dict[bytes, dict[int, Buffer]] = {}
        """Results that no outer step has used yet, by the digest of their value and by chunk."""
        self._reported_s = monotonic_s()

    @property
    def received_bytes(self) -> int:
        return self._client.received_bytes + self._state_bytes

    async def run(self, head: Head | None, *, start: ChainPosition | None = None) -> CaughtUp:
        """The highest state that a quorum signed and that the donors give. `records` may reach further.

        Without a head, records are verified from `start` on, or from the charter. The given head is released once
        there is a later one, so that no two states pile up. The returned head has pins of its own.

        Raises:
            NetworkError: a state is needed, and the donors bring this peer to none. The given head is as it was.
            StateError: the disk refuses.
        """
        self._head = head
        try:
            return await self._catch_up(start)
        finally:
            if self._head is not head:
                self._move_to(None)

    async def _catch_up(self, start: ChainPosition | None) -> CaughtUp:
        head = self._head
        if not self._has_begun:
            await self.records.load(head.mark if head else start or self.records.start)
            self._has_begun = True
        looks, is_close = 0, False
        while looks < _MAX_PASSES:
            before, known = self._reached, self.records.mark
            if not is_close:
                await self._sync_records()
            elif self.answers.donors:  # only the best donor, since silent ones cost time
                await self._client.fetch(self._caller, self.answers.donors[0])
            # Nobody keeps the states of a chain that founders have given up: the caller has to switch chains.
            if self._reached == self.records.mark.round or self._client.is_rolled_back:
                break
            rounds = self.records.mark.round - self._reached - len(self._collected)
            most = max(self._run.kept_rounds, self._run.state_bytes // self._run.of_round(1).encoded_bytes_total)
            is_cheap = self._head is not None and rounds <= most
            is_close = is_cheap and await self._replay()
            if not is_close and await self._download():
                continue  # new pieces came: such looks are not counted
            if not is_cheap:
                await self._replay()
            if looks and (before, known) == (self._reached, self.records.mark):
                break
            looks += 1
        if self._head is None or (self._head is head and self._reached < self.records.mark.round):
            raise NetworkError(
                f"none of {len(self.answers.donors)} peers gave a state that its quorum signed{self.answers.reasons}"
            )
        return CaughtUp(self._head.pin(), not self._has_downloaded, self.received_bytes)

    def _move_to(self, head: Head | None) -> None:
        if self._head is not None:
            self._head.release()
        self._head = head

    @property
    def _reached(self) -> int:
        return -1 if self._head is None else self._head.round

    # --- records ------------------------------------------------------------------------------------------------------

    async def _sync_records(self) -> None:
        """Asks all donors for their heads, and takes their new records."""
        await self._survey()
        answers = self.answers
        # Only a change of chains (swarm.node.chain_switch) may take back records that the head stands on.
        await self._client.sync(self._caller, answers.statuses, floor=max(self._reached, self.records.start.round))
        for donor in answers.donors[len(answers.statuses) :]:  # a slow link may be all that kept them silent
            if not 0 <= answers.furthest <= self.records.mark.round:
                await self._client.fetch(self._caller, donor)

    async def _survey(self) -> None:
        donors = self._donors if isinstance(self._donors, Sequence) else await self._donors(self.records.mark)
        self.answers = await survey(self._caller, donors)

    # --- results ------------------------------------------------------------------------------------------------------

    async def _collect(self, number: int, chunks: Sequence[int] | None = None) -> bool:
        """Collects the results of a round, or of some of its chunks. Returns whether all of them are here."""
        value, digest = self.records.value(number)
        found, archive = self._collected.setdefault(digest, {}), Archive(self._run, self._store)
        if value.keeps_base:
            return True
        wanted = range(len(value.chunk_digests)) if chunks is None else chunks
        for chunk in wanted:  # a voter has them on its own disk
            if chunk not in found and (kept := archive.result(value, digest, chunk)) is not None:
                found[chunk] = archive.hold(kept)
                await asyncio.sleep(0)
        while missing := [chunk for chunk in wanted if chunk not in found]:
            donors = self.answers.donors
            more = await fetch_results(self._run, self._caller, donors, value, digest, missing, hold=archive.hold)
            if not more:
                return False
            self._state_bytes += sum(map(len, more.values()))
            found |= more
        return True

    async def _collect_with_retry(self, number: int, chunks: Sequence[int] | None = None) -> bool:
        """As `_collect`, with a second try among fresh donors: missing results cost a far larger download."""
        if await self._collect(number, chunks):
            return True
        await self._survey()
        return await self._collect(number, chunks)

    async def _replay(self) -> bool:
        """Applies missed rounds in order. Returns whether all could be applied.

        No checkpoint is written: a restart replays the saved results, as it does those of other rounds.
        """
        run, last, fetched = self._run, self.records.mark.round, 0
        at_once = min(_ROUNDS_AT_ONCE, _BYTES_AT_ONCE // run.of_round(1).encoded_bytes_total)
        while (head := self._head) is not None and (number := head.round + 1) <= last:
            decided = self.records.after(head.mark)
            if decided is None:
                self.records.cut(head.mark)  # damaged on the disk: the next look fetches it again
                return True
            if number > fetched:
                fetched = min(last, head.round + at_once)
                await asyncio.gather(*map(self._collect, range(number, fetched + 1)))
            if not await self._collect_with_retry(number):
                return False
            results = [data for _, data in sorted(self._collected.pop(decided.digest).items())]
            after = await replay_round(run, head.pin(), decided, results)
            if after is None:
                self._log(f"round {number} does not replay to the state its quorum signed; downloading instead")
                return False
            self._move_to(after)
            if not decided.value.keeps_base:
                await self._store.save_results(number, decided.digest, results)
            if number < last:
                self._report_progress(f"replaying missed rounds: round {number} of {last}")
        if self._reached == last:
            await self._partials.clear()
        return self._reached == last

    # --- the state ----------------------------------------------------------------------------------------------------

    async def _download(self) -> bool:
        """Downloads until the state is complete, rounds have gone on, or donors fail. Returns whether pieces came."""
        await self._roll_forward()
        last = self.records.mark
        download = await self._download_at(last)
        if download.is_refused and not download.leaves:
            await self._sync_records()
            for mark in self._older_states() if self.records.mark == last else ():
                download = await self._download_at(mark)
                if download.leaves:
                    break
        return download.has_gained

    def _older_states(self) -> list[ChainPosition]:
        """States to ask for if no donor has the newest: the one before it, and the donors' own heads."""
        last, begun = self.records.mark, self._partials.target()
        marks = [self.records.at(last.round - 1)] if last.round and self.answers.furthest >= last.round else []
        for status in self.answers.statuses.values():
            # Pieces of a later state are given up only if founders have taken that state back.
            if begun is None or status.head >= begun.round or status.term > last.voter_set.term:
                marks.append(self.records.at(status.head) if self._client.has(status) else None)
        first = max(self._reached + 1, self.records.start.round)
        found = {mark.round: mark for mark in marks if mark is not None and first <= mark.round < last.round}
        return [found[number] for number in sorted(found, reverse=True)]

    async def _roll_forward(self) -> None:
        """Takes the pieces of an older state through the rounds since, as far as donors give their results."""
        begun, last = self._partials.target(), self.records.mark.round
        if begun is None or not self.records.start.round <= begun.round < last:
            return
        partial = await self._partials.open(begun)
        for number in range(begun.round + 1, last + 1):
            if not partial.held and not partial.unchecked:
                break
            before = self.records.at(number - 1)
            decided = None if before is None else self.records.after(before)
            if decided is None or not await self._collect_with_retry(number, self._partials.steppable(partial)):
                break  # the pieces stay until a donor shows a newer state, so an outage costs none of them
            await self._partials.step(partial, decided, self._collected.pop(decided.digest))
        self._collected.clear()

    async def _download_at(self, mark: ChainPosition) -> Download:
        """Asks for the pieces of one state. If they are complete, that state becomes the head."""
        follows = self.records.mark.rules.charter.training.round_seconds >= _LONG_ROUND_S and mark == self.records.mark
        target, bad_sources = Target(mark.round, mark.state_digest), set(self._partials.bad_sources)
        download = Download(self._run, self._caller, self._partials, target, bad_sources, self._sink, follows=follows)

        await first_of(download.run(self.answers.donors), self._until_outdated(download))
        self._state_bytes += download.received_bytes
        self.is_queued = download.is_queued
        if download.vectors is not None:
            self._move_to(Head.at(mark, await self._partials.finish(self._store), download.leaves))
            self._has_downloaded = True
        return download

    async def _until_outdated(self, download: Download) -> None:
        """Follows the rounds beside a download, and returns when the download should move on to a newer state."""
        began_s, first = monotonic_s(), self.records.mark.round
        round_s = self.records.mark.rules.charter.training.round_seconds or self._run.of_round(1).vector_s
        answers, collected = self.answers, first
        current = [donor for donor, status in answers.statuses.items() if status.head >= first - 1]
        for donor in cycle(current or answers.donors):
            await asyncio.sleep(max(_MIN_POLL_S, round_s / _POLLS_PER_ROUND))
            await self._client.fetch(self._caller, donor)
            while collected < self.records.mark.round:
                size_bytes = (collected - first) * self._run.of_round(1).encoded_bytes_total
                if download.follows or size_bytes > _COLLECTED_BYTES or monotonic_s() - began_s > _HELD_FOR_S:
                    return
                collected += 1
                await self._collect(collected)  # now, since donors keep results for a few rounds only

    def _report_progress(self, progress: str) -> None:
        if monotonic_s() - self._reported_s >= _REPORT_EVERY_S:
            self._reported_s = monotonic_s()
            self._sink(events.Note(text=progress, holds_up="peer"))

    def _log(self, text: str) -> None:
        self._sink(events.Note(text=text))
