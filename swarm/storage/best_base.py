"""Keeps the Shared Base with the best scores, and those whose scores may still arrive.

As in `kept_bases.py`, keeping a base writes no checkpoint. The store only stops deleting the checkpoint before it and
the results in between. Both kinds of base share one disk budget, in which those for a withdrawal come first.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from swarm import events
from swarm.chain.position import last_round
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.storage.best_round import BEST_ROUND_NAME, Ranking, read_best_round, read_ranking
from swarm.storage.checkpoints import default_interval_rounds
from swarm.storage.disk import write_file
from swarm.storage.history import DISK_SHARE
from swarm.storage.kept_bases import FOR_WITHDRAWAL, pinned_bytes, remove_unpinned
from swarm.storage.scoreboard import SCOREBOARD_NAME
from swarm.storage.scores import SCORES_NAME
from swarm.storage.store import DiskStore, pinned_ranges
from swarm.versioning import serialization

FOR_SCORES = "scores"
"""The key of these bases in `Store.pinned`."""
GRACE_ROUNDS = 32
"""How long the last choice stays once a member has vanished from the scoreboard, as all briefly do in a rollback."""
_MAX_RANKING_WAIT_S = 0.05
"""A slower ranking continues during the round, and counts from the next one."""
_OWNER_ONLY = 0o600


class BestBase:
    """Pins the files of the best base. Create it before the store saves anything, and call `update` before each round.

    Args:
        free_bytes: Returns the disk's free space.
    """

    def __init__(self, run: Run, store: DiskStore, free_bytes: Callable[[], int], sink: events.Sink) -> None:
        self._run = run
        self._store = store
        self._free_bytes = free_bytes
        self._sink = sink
        self._saved_best = read_best_round(store.folder)
        self._ranked_fingerprint: tuple[object, ...] = ()
        """Most rounds bring no new score, and need no new ranking."""
        self._next_ranking: asyncio.Task[Ranking] | None = None
        self._rounds_without_member = 0
        self._was_full_disk_reported = False

        # Catching up removes old files, and comes before the first `update`.
        self._head_round = last_round(lambda number: store.load_record(number) is not None)
        self._followed_from = self._head_round
        """The round since which the head has moved one round at a time, so that all results have been saved."""
        self._ranking = read_ranking(store.folder, self._head_round)
        store.pinned[FOR_SCORES] = tuple(self._wanted_ranges())

    async def update(self, head_round: int) -> None:
        """Take new scores into account, and stay within the disk budget."""
        if head_round != self._head_round + 1:
            self._followed_from = head_round
        self._head_round = head_round
        with suppress(StateError):  # The rounds report a failing disk, and the next one tries again.
            await self._rank_if_changed()
            self._rounds_without_member = self._rounds_without_member + 1 if self._lacks_member else 0
            await self._pin_within_budget(self._wanted_ranges())

            best = self._ranking.best
            if best != self._saved_best and not self._is_in_grace:
                await write_file(self._store.folder / BEST_ROUND_NAME, [serialization.to_json(best)], mode=_OWNER_ONLY)
                self._saved_best = best

    async def _rank_if_changed(self) -> None:
        fingerprint = self._fingerprint()
        if self._next_ranking is None and fingerprint != self._ranked_fingerprint:
            self._ranked_fingerprint = fingerprint
            ranking = asyncio.to_thread(read_ranking, self._store.folder, self._head_round)
            self._next_ranking = asyncio.create_task(ranking)
            await asyncio.wait([self._next_ranking], timeout=_MAX_RANKING_WAIT_S)

        task = self._next_ranking
        if task is not None and task.done():
            self._next_ranking = None
            self._ranking = task.result()

    @property
    def _lacks_member(self) -> bool:
        """Whether a member that took part in the stored choice is missing from the scoreboard."""
        previous = self._ranking.previous
        if previous is None or not previous.by_scoreboard:
            return False
        return not previous.scores.keys() <= self._ranking.curves.keys()

    @property
    def _is_in_grace(self) -> bool:
        return self._lacks_member and self._rounds_without_member <= GRACE_ROUNDS

    def _fingerprint(self) -> tuple[object, ...]:
        """Return a value that changes whenever the scores, the checkpoints or the chain do."""
        versions = [_version_of(self._store.folder / name) for name in (SCOREBOARD_NAME, SCORES_NAME)]
        return versions, self._store.snapshots(), self._followed_from

    def _wanted_ranges(self) -> list[range]:
        """Return the ranges for `Store.pinned`, the most valuable first. A peer without scores has none."""
        ranking = self._ranking
        choices = [ranking.previous, ranking.best] if self._is_in_grace else [ranking.best]
        chosen_rounds = [choice.round for choice in choices if choice is not None]
        recent_ranges = self._recent_ranges() if ranking.curves else []
        return [*_ranges_of(ranking, chosen_rounds), *recent_ranges, *_ranges_of(ranking, ranking.awaited)]

    def _recent_ranges(self) -> list[range]:
        """Return the ranges of the last rounds, for which even this peer's own scores may still be on their way."""
        # The two newest checkpoints reach back this far, so that usually only some results stay longer.
        first_round = max(self._followed_from, self._head_round - default_interval_rounds(self._run))
        ranges: list[range] = []
        stop = self._head_round + 1
        for snapshot in self._store.snapshots():
            if snapshot < stop and first_round < stop:
                ranges.append(range(snapshot, stop))
                stop = snapshot
        return ranges

    async def _pin_within_budget(self, wanted: Sequence[range]) -> None:
        store = self._store
        for_withdrawal = store.pinned.get(FOR_WITHDRAWAL, ())
        budget_bytes = DISK_SHARE * (self._free_bytes() + pinned_bytes(self._run, pinned_ranges(store)))
        kept = list(wanted)
        while kept and pinned_bytes(self._run, [*for_withdrawal, *kept]) > budget_bytes:
            kept.pop()

        released = {rounds.start for rounds in store.pinned[FOR_SCORES]} - {rounds.start for rounds in kept}
        store.pinned[FOR_SCORES] = tuple(kept)
        for snapshot in released:
            await remove_unpinned(store, snapshot)
        if wanted and not kept and not self._was_full_disk_reported:
            self._was_full_disk_reported = True
            text = "the disk is too full to keep the round with the best scores: make room, or export good rounds early"
            self._sink(events.Note(text=text, is_warning=True))


def _ranges_of(ranking: Ranking, rounds: Sequence[int]) -> list[range]:
    return [range(ranking.restorable[number], number + 1) for number in rounds if number in ranking.restorable]


def _version_of(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes whenever a file is replaced."""
    with suppress(OSError):
        status = path.stat()
        return status.st_ino, status.st_mtime_ns, status.st_size
    return None
