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
from swarm.storage.round_ranking import awaited_rounds
from swarm.storage.scoreboard import SCOREBOARD_NAME
from swarm.storage.scores import SCORES_NAME
from swarm.storage.store import DiskStore, pinned_ranges
from swarm.versioning import serialization

FOR_SCORES = "scores"
"""The key of these bases in `Store.pinned`."""
MAX_AWAITED_CHECKPOINTS = 2
"""The most checkpoints that stay for rounds which only some of the members have scored so far."""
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
        self._ranked_inputs: object = None
        """What `_inputs` returned for the current ranking. Most rounds bring no new score, and need no new ranking."""
        self._was_full_disk_reported = False

        # Catching up removes old files, and comes before the first `update`.
        self._head_round = last_round(lambda number: store.load_record(number) is not None)
        self._ranking = read_ranking(store.folder, self._head_round)
        store.pinned[FOR_SCORES] = tuple(self._wanted_ranges())

    async def update(self, head_round: int) -> None:
        """Take new scores into account, and stay within the disk budget."""
        has_jumped = head_round != self._head_round + 1
        self._head_round = head_round
        with suppress(StateError):  # The rounds report a failing disk, and the next one tries again.
            inputs = self._inputs()
            if has_jumped or inputs != self._ranked_inputs:
                self._ranking = await asyncio.to_thread(read_ranking, self._store.folder, head_round)
                self._ranked_inputs = inputs
            await self._pin_within_budget(self._wanted_ranges())

            best = self._ranking.best
            if best is not None and best != self._saved_best:
                await write_file(self._store.folder / BEST_ROUND_NAME, [serialization.to_json(best)], mode=_OWNER_ONLY)
                self._saved_best = best

    def _inputs(self) -> object:
        """Return a value that changes whenever the scores or the checkpoints do."""
        folder = self._store.folder
        return _version_of(folder / SCOREBOARD_NAME), _version_of(folder / SCORES_NAME), self._store.snapshots()

    def _wanted_ranges(self) -> list[range]:
        """Return the ranges for `Store.pinned`, the most valuable first. A peer without scores has none."""
        ranking = self._ranking
        if not ranking.table:
            return []
        best_ranges = [] if ranking.best is None else [_range_of(ranking, ranking.best.round)]
        return [*best_ranges, *self._recent_ranges(), *_awaited_ranges(ranking)]

    def _recent_ranges(self) -> list[range]:
        """Return the ranges of the last rounds, for which even this peer's own scores may still be on their way."""
        # The two newest checkpoints reach back this far, so that usually only some results stay longer.
        first_round = self._head_round - default_interval_rounds(self._run)
        ranges: list[range] = []
        stop = self._head_round + 1
        for snapshot in self._store.snapshots():
            # Rounds that the peer has skipped with a download have no results to keep.
            has_results = stop > self._head_round or stop - 1 in self._ranking.restorable
            if snapshot < stop and first_round < stop and has_results:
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


def _awaited_ranges(ranking: Ranking) -> list[range]:
    """Return the ranges of the oldest rounds that lack some scores. The newest would never last until those arrive."""
    by_snapshot: dict[int, range] = {}
    for number in awaited_rounds(ranking.table):
        if number in ranking.restorable:
            rounds = _range_of(ranking, number)
            by_snapshot[rounds.start] = rounds
    return list(by_snapshot.values())[:MAX_AWAITED_CHECKPOINTS]


def _range_of(ranking: Ranking, round_number: int) -> range:
    return range(ranking.restorable[round_number], round_number + 1)


def _version_of(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes whenever a file is replaced."""
    with suppress(OSError):
        status = path.stat()
        return status.st_ino, status.st_mtime_ns, status.st_size
    return None
