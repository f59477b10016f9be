"""Keeps an auxiliary peer's older checkpoints for rollbacks, the most useful ones that fit a disk budget.

They lie in STATE/snapshots with the newest ones, so a restart, a donor and an export find them there. The newest
`--checkpoints` and state 0 are outside the budget. On a disk that fills up, the others go before anything else fails.
"""

import asyncio
import math
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import chain, pairwise, zip_longest

from swarm import events
from swarm.chain.held_out import loss_near
from swarm.chain.position import stored_digest
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive

HOUR_S, HOURS_A_DAY = 3600.0, 24
_BY_LOSS = 2
_MIN_RISE = 0.02
"""A smaller share is the noise of held-out losses."""
_NARROWEST_ROUNDS, _OF_EACH_WIDTH = 4, 6
DISK_SHARE = 1 / 3
"""The default budget, of the disk's free space. Records and the ledger grow beside it."""
_RECENT_S, _RECENT_SHARE = 600.0, 0.1
"""Results of quick rounds stay this long, within this share of the budget: a founder needs time to choose a round."""
_SMALL_FILES_BYTES = 4 * 2**20
_LOOK_EVERY_S = 5.0
_ASSUMED_ROUND_S = 60.0
"""Spaces the checkpoints of a run whose charter does not say how long rounds take."""


def hour_rounds(round_s: float) -> int:
    """Hours and days are counted in rounds, so that a run that rests for a week loses no checkpoint."""
    return max(1, round(HOUR_S / round_s))


def rank_checkpoints(rounds: Sequence[int], round_s: float, losses: Mapping[int, float]) -> list[int]:
    """The rounds whose checkpoints are worth keeping, the most valuable first. Some rounds have no loss.

    1. the one with the lowest held-out loss, and the one before the largest rise of that loss
    2. in turns, newest first: the first of each day, and the first of each of the last 24 hours
    3. a few within the last hour, the denser the newer

    So a small disk keeps both recent hours and older days, and the state before a damage goes last.
    """
    hour = hour_rounds(round_s)
    day = hour * max(1, round(HOURS_A_DAY * HOUR_S / (hour * round_s)))
    in_turns = zip_longest(_firsts(rounds, day), _firsts(rounds, hour)[: HOURS_A_DAY + 1])
    widths = [_NARROWEST_ROUNDS << power for power in range((hour // _NARROWEST_ROUNDS).bit_length())]
    dense = zip_longest(*(_firsts(rounds, width)[:_OF_EACH_WIDTH] for width in widths))
    by_loss: list[int] = []
    if known := sorted(number for number in rounds if number in losses):
        rises = [(losses[after] - (1 + _MIN_RISE) * losses[number], number) for number, after in pairwise(known)]
        rise, before = max(rises, default=(0.0, 0))
        by_loss = [min(reversed(known), key=losses.__getitem__), *([before] if rise > 0 else [])]
    ranked = chain[int | None](by_loss, *in_turns, *dense)
    return list(dict.fromkeys(number for number in ranked if number is not None))


def coverage(count: int) -> tuple[int, int]:
    """The hours of hourly checkpoints, and the days of daily ones, that so many checkpoints cover at least."""
    free = max(0, count - _BY_LOSS)
    hours = min(HOURS_A_DAY, free // 2)
    return hours, max(0, free - hours - 1)


def _firsts(rounds: Sequence[int], width: int) -> list[int]:
    """The first round of each span, newest first. No later checkpoint takes its place, so the choice is stable."""
    return list({number // width: number for number in sorted(rounds, reverse=True)}.values())


def bytes_needed_to_vote(run: Run) -> int:
    """Free bytes with which a peer can vote, if it writes no checkpoint."""
    return 2 * run.of_round(1).encoded_bytes_total + _SMALL_FILES_BYTES


class History:
    """Takes the removal of old checkpoints over from a store. `keep` is a task of its own."""

    def __init__(
        self, run: Run, store: Store, budget_bytes: int | None, free_bytes: Callable[[], int], sink: events.Sink
    ) -> None:
        """Without a budget, a share of the free space is taken. Raises StateError."""
        self._run = run
        self._store = store
        self._free_bytes = free_bytes
        self._sink = sink
        self._newest, store.kept_snapshots = store.kept_snapshots, sys.maxsize
        if budget_bytes is None:
            budget_bytes = int(DISK_SHARE * (free_bytes() + len(self._older()) * run.state_bytes))
        self._budget_bytes = budget_bytes
        round_bytes = run.of_round(1).encoded_bytes_total
        recent = min(_RECENT_S / self._round_s, _RECENT_SHARE * budget_bytes / round_bytes)
        self._more_rounds = max(0, int(recent) - run.kept_rounds)
        self._count = (budget_bytes - self._more_rounds * round_bytes) // run.state_bytes
        self._losses: dict[bytes | None, float] = {}
        """By the digest of a checkpoint's record."""

    @property
    def budget(self) -> events.CheckpointBudget:
        """Says how far back a rollback can go."""
        hours, days = coverage(self._count)
        run_days = (self._run.charter.run.expires - self._run.charter.run.created) / 86_400
        return events.CheckpointBudget(
            bytes=self._budget_bytes,
            checkpoint_bytes=self._run.state_bytes,
            checkpoints=self._count,
            hours=hours,
            days=min(days, math.ceil(run_days)),
        )

    def is_due(self, head_round: int) -> bool:
        """Whether the current hour has no checkpoint yet."""
        hour = hour_rounds(self._round_s)
        return self._count > 0 and head_round // hour > next(iter(self._store.snapshots()), 0) // hour

    async def keep(self, run_now: Callable[[], Run]) -> None:
        """Thins the checkpoints and watches the disk, until cancelled. Raises StateError."""
        seen = None
        while True:
            self._run = run_now()
            if (rounds := self._store.snapshots()) != seen:
                seen, worthy = rounds, await self._ranked()
                for number in set(self._older()).intersection(rounds).difference(worthy[: self._count]):
                    await self._store.remove_snapshot(number)
            has_room = await self.free_space()
            self._store.kept_rounds = self._run.kept_rounds + has_room * self._more_rounds
            await asyncio.sleep(min(_LOOK_EVERY_S, self._round_s))

    async def free_space(self) -> bool:
        """Gives up older checkpoints until the next one fits. Returns whether it does. Raises StateError."""
        needed_bytes = self._run.state_bytes + bytes_needed_to_vote(self._run)
        if self._free_bytes() >= needed_bytes:
            return True
        self._store.remove_aside()
        worthy, gone = await self._ranked(), list[int]()
        for number in (*sorted(set(self._older()).difference(worthy)), *reversed(worthy)):
            if self._free_bytes() >= needed_bytes:
                break
            await self._store.remove_snapshot(number)
            gone.append(number)
        if gone:
            self._sink(events.CheckpointsGivenUp(rounds=tuple(sorted(gone)), left=len(self._store.snapshots())))
        return self._free_bytes() >= needed_bytes

    async def most_wanted(self, offered: Collection[int]) -> int | None:
        """The best of another peer's checkpoints that this one lacks and would keep. Raises StateError without room."""
        lacking = set(offered).difference(self._store.snapshots())
        worthy = (await self._ranked(lacking - {0}))[: self._count]
        wanted = next((number for number in (*worthy, 0) if number in lacking), None)
        # The download, its checkpoint, and this peer's own next one.
        if wanted is not None and self._free_bytes() < 3 * self._run.state_bytes + bytes_needed_to_vote(self._run):
            raise StateError("its disk is nearly full: make room there")
        return wanted

    @property
    def _round_s(self) -> float:
        return self._run.charter.training.round_seconds or _ASSUMED_ROUND_S

    def _older(self) -> list[int]:
        """The checkpoints that count against the budget."""
        return [
            number
            for number in self._store.snapshots()[self._newest :]
            if number or not self._store.keeps_initial_state
        ]

    async def _ranked(self, more: Collection[int] = ()) -> list[int]:
        """The older checkpoints that are worth keeping if `more` were here too, the most valuable first."""
        rounds = sorted({*self._store.snapshots(), *more}, reverse=True)
        older, losses = {*self._older(), *more}, dict[int, float]()
        digests = {number: stored_digest(self._store.load_record, number) for number in rounds}
        for number, digest in digests.items():
            if digest in self._losses:
                losses[number] = self._losses[digest]
            elif found := loss_near(self._roster, number, self._run.fragments.count):
                losses[number] = found[1]
            await asyncio.sleep(0)
        # The newest checkpoint's own loss may not be on record yet.
        self._losses = {digests[number]: losses[number] for number in rounds[1:] if number in losses}
        return [number for number in rank_checkpoints(rounds, self._round_s, losses) if number in older]

    def _roster(self, round_number: int) -> Roster | None:
        with suppress(ProtocolError):  # a damaged record
            return Archive(self._run, self._store).roster(round_number)
        return None
