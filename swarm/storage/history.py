"""Keeps an auxiliary peer's older checkpoints for rollbacks, choosing the most useful ones that fit a disk budget.

They are stored in STATE/snapshots together with the newest ones, so that restarts, downloads and exports find them. The
newest `--checkpoints` and the initial state do not count against the budget. If the disk fills up, the older ones are
deleted before anything else fails. Ages are counted in rounds, so a run that pauses for a week loses no checkpoint.

A checkpoint's file is called a *snapshot*. A round's *results* are its averaged chunks, with which a rollback can also
reach the rounds between two checkpoints. `checkpoint_ranking.py` decides which checkpoints are the most valuable.
"""

import asyncio
import math
import sys
from collections.abc import Callable, Collection, Sequence

from swarm import events
from swarm.chain.held_out import loss_near
from swarm.chain.position import stored_digest
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.storage.checkpoint_ranking import coverage, hour_rounds, rank_checkpoints
from swarm.storage.store import Store, is_pinned
from swarm.storage.stored_chain import Archive

_DAY_S = 86_400
DISK_SHARE = 1 / 3
"""The default budget, as a share of the disk's free space. The records and the ledger grow beside it."""
# A founder needs time to choose a round to roll back to. So the results of short rounds are kept for this long,
# provided that they take no more than this share of the budget.
_RECENT_RESULTS_S = 600.0
_RECENT_RESULTS_SHARE = 0.1
_SMALL_FILES_BYTES = 4 * 2**20
_CHECK_EVERY_S = 5.0
_ASSUMED_ROUND_S = 60.0
"""The duration of a round that is assumed for spacing checkpoints, if the charter does not set one."""


def bytes_needed_to_vote(run: Run) -> int:
    """Return the free space with which a peer can still vote, provided that it writes no checkpoint."""
    # A peer saves a round's results before it votes. This leaves space for two sets of them.
    return 2 * run.of_round(1).encoded_bytes_total + _SMALL_FILES_BYTES


class History:
    """Takes over the removal of old checkpoints from a store. Run `keep` as a task of its own.

    The constructor and all methods raise StateError if the disk fails.

    Args:
        run: The run's settings.
        store: The store, which from now on removes no snapshots by itself.
        budget_bytes: The space for older checkpoints and extra results, or None for a share of the free space.
        free_bytes: Returns the disk's free space.
        sink: Receives the events.
    """

    def __init__(
        self, run: Run, store: Store, budget_bytes: int | None, free_bytes: Callable[[], int], sink: events.Sink
    ) -> None:
        self._run = run
        self._store = store
        self._free_bytes = free_bytes
        self._sink = sink
        self._newest_count = store.kept_snapshots
        """The number of newest checkpoints, which are outside the budget."""
        store.kept_snapshots = sys.maxsize

        if budget_bytes is None:
            available_bytes = free_bytes() + len(self._older_snapshots()) * run.state_bytes
            budget_bytes = int(DISK_SHARE * available_bytes)
        self._budget_bytes = budget_bytes

        # A small part of the budget keeps the results of more rounds than usual, and checkpoints get the rest.
        results_bytes = run.of_round(1).encoded_bytes_total
        recent_rounds = min(_RECENT_RESULTS_S / self._round_s, _RECENT_RESULTS_SHARE * budget_bytes / results_bytes)
        self._extra_result_rounds = max(0, int(recent_rounds) - run.kept_rounds)
        self._max_older_count = (budget_bytes - self._extra_result_rounds * results_bytes) // run.state_bytes
        """The number of older checkpoints that fit into the budget."""
        self._losses: dict[bytes | None, float] = {}
        """A cache of the checkpoints' held-out losses, by the digest of their records."""

    @property
    def budget(self) -> events.CheckpointBudget:
        """The event that tells the user how far back a rollback can go."""
        hours, days = coverage(self._max_older_count)
        run_days = (self._run.charter.run.expires - self._run.charter.run.created) / _DAY_S
        return events.CheckpointBudget(
            bytes=self._budget_bytes,
            checkpoint_bytes=self._run.state_bytes,
            checkpoints=self._max_older_count,
            hours=hours,
            days=min(days, math.ceil(run_days)),
        )

    def is_due(self, head_round: int) -> bool:
        """Return whether a checkpoint should be written, because the current hour has none yet."""
        if self._max_older_count <= 0:
            return False
        rounds_per_hour = hour_rounds(self._round_s)
        snapshots = self._store.snapshots()
        newest_snapshot = snapshots[0] if snapshots else 0
        return head_round // rounds_per_hour > newest_snapshot // rounds_per_hour

    async def keep(self, run_now: Callable[[], Run]) -> None:
        """Thin out the checkpoints and watch the disk until cancelled. `run_now` returns the run's current settings."""
        known_snapshots = None
        while True:
            self._run = run_now()
            snapshots = self._store.snapshots()
            if snapshots != known_snapshots:
                known_snapshots = snapshots
                await self._thin_out(snapshots)

            has_space = await self.free_space()
            extra_rounds = self._extra_result_rounds if has_space else 0
            self._store.kept_rounds = self._run.kept_rounds + extra_rounds
            await asyncio.sleep(min(_CHECK_EVERY_S, self._round_s))

    async def _thin_out(self, snapshots: Sequence[int]) -> None:
        """Delete the older checkpoints that do not fit the budget, sparing any that are newer than `snapshots`."""
        ranked = await self._rank_older()
        removable = set(self._older_snapshots()).intersection(snapshots)
        for number in removable.difference(ranked[: self._max_older_count]):
            await self._store.remove_snapshot(number)

    async def free_space(self) -> bool:
        """Delete older checkpoints, the least valuable first, until the next one fits. Return whether it does."""
        needed_bytes = self._run.state_bytes + bytes_needed_to_vote(self._run)
        if self._free_bytes() >= needed_bytes:
            return True

        self._store.remove_aside()
        ranked = await self._rank_older()
        unranked = sorted(set(self._older_snapshots()).difference(ranked))
        removed: list[int] = []
        for number in (*unranked, *reversed(ranked)):
            if self._free_bytes() >= needed_bytes:
                break
            await self._store.remove_snapshot(number)
            removed.append(number)

        if removed:
            self._sink(events.CheckpointsGivenUp(rounds=tuple(sorted(removed)), left=len(self._store.snapshots())))
        return self._free_bytes() >= needed_bytes

    async def most_wanted(self, offered: Collection[int]) -> int | None:
        """Return the most valuable of another peer's checkpoints that this peer lacks and would keep, if there is one.

        Raises:
            StateError: There is such a checkpoint, but no space to download it.
        """
        missing = set(offered).difference(self._store.snapshots())
        ranked = await self._rank_older(missing - {0})
        wanted = [number for number in (*ranked[: self._max_older_count], 0) if number in missing]
        if not wanted:
            return None

        # Three states must fit: the download, its checkpoint, and this peer's own next checkpoint.
        if self._free_bytes() < 3 * self._run.state_bytes + bytes_needed_to_vote(self._run):
            raise StateError("its disk is nearly full: make room there")
        return wanted[0]

    @property
    def _round_s(self) -> float:
        return self._run.charter.training.round_seconds or _ASSUMED_ROUND_S

    def _older_snapshots(self) -> list[int]:
        """Return the checkpoints that count against the budget."""
        older = self._store.snapshots()[self._newest_count :]
        older = [number for number in older if not is_pinned(self._store, number)]
        return [number for number in older if number != 0 or not self._store.keeps_initial_state]

    async def _rank_older(self, candidates: Collection[int] = ()) -> list[int]:
        """Return the older checkpoints worth keeping, the most valuable first, as if `candidates` were here too."""
        rounds = sorted({*self._store.snapshots(), *candidates}, reverse=True)
        older = {*self._older_snapshots(), *candidates}
        losses = await self._read_losses(rounds)
        return [number for number in rank_checkpoints(rounds, self._round_s, losses) if number in older]

    async def _read_losses(self, rounds: Sequence[int]) -> dict[int, float]:
        """Return the held-out loss near each of these rounds, which are given newest first, as far as it is known."""
        digests = {number: stored_digest(self._store.load_record, number) for number in rounds}
        losses: dict[int, float] = {}
        for number, digest in digests.items():
            if digest in self._losses:
                losses[number] = self._losses[digest]
            else:
                nearest = loss_near(self._roster, number, self._run.fragments.count)
                if nearest is not None:
                    _, losses[number] = nearest
            await asyncio.sleep(0)

        # The newest checkpoint is not cached, because its own loss may not be on record yet.
        self._losses = {digests[number]: losses[number] for number in rounds[1:] if number in losses}
        return losses

    def _roster(self, round_number: int) -> Roster | None:
        try:
            return Archive(self._run, self._store).roster(round_number)
        except ProtocolError:  # a damaged record
            return None
