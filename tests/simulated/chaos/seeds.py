"""Plays the fault schedules of many seeds, in one process or several, and adds up their results."""

import gc
import hashlib
import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context

from tests.summary import Spread

_ALARM_AGAIN_S = 5.0
"""The alarm repeats, so that it also interrupts a loop that continues while its tasks are being cancelled."""
_SEEDS_PER_PROGRESS_LINE = 50
_YOUNG_OBJECTS = 50_000
"""New objects between two garbage collections. A simulated swarm makes many, and few of them are in cycles."""


@dataclass(frozen=True)
class Outcome:
    """The result of one schedule."""

    faults: Sequence[str]
    """The log of faults and restarts."""
    kinds: Counter[str]
    """How many faults of each kind."""
    rounds: int
    recovery_s: float
    """Virtual seconds from the last fault to three more rounds."""
    events_digest: str = ""
    """A hash of all faults and events with their times, which a change that only moves code must not alter."""
    counts: Mapping[str, Counter[str]] = field(default_factory=dict[str, Counter[str]])
    """Further counts that only some kinds of schedule have, by their key in the summary."""


def extend_digest(digest: str, text: str) -> str:
    """Return the digest of a series of texts after `text` is added to it."""
    return hashlib.sha256(f"{digest}{text}".encode()).hexdigest()[:16]


class OverdueError(KeyboardInterrupt):
    """A seed has exceeded its time limit. It is a KeyboardInterrupt, so that it escapes the event loop's tasks."""


@contextmanager
def processor_time_limit(limit_s: float) -> Generator[None]:
    """Raise OverdueError in the enclosed work once it has used `limit_s` seconds of processor time.

    Virtual time never waits, so an endless schedule soon uses up that time, while a busy machine fails no seed.

    OverdueError also replaces the errors that follow from it. An event loop that is interrupted between two steps of a
    task forgets the second, and ends with a task that waits for nothing.
    """
    overdue: OverdueError | None = None

    def raise_overdue(_signal: int, _frame: object) -> None:
        nonlocal overdue
        overdue = OverdueError(f"no end after {limit_s:g} s of computing")
        raise overdue

    previous_handler = signal.signal(signal.SIGPROF, raise_overdue)
    signal.setitimer(signal.ITIMER_PROF, limit_s, _ALARM_AGAIN_S)
    try:
        yield
    except Exception as error:
        if overdue is not None:
            raise overdue from error
        raise
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0.0)
        signal.signal(signal.SIGPROF, previous_handler)


Play = Callable[[int], Outcome]
"""A function that plays one seed, and raises AssertionError if it fails."""


@dataclass
class Tally:
    """The totals of all seeds played so far."""

    seeds: int = 0
    failed: list[int] = field(default_factory=list[int])
    rounds: int = 0
    faults: Counter[str] = field(default_factory=Counter[str])
    recoveries_s: list[float] = field(default_factory=list[float])
    events_digest: str = ""
    counts: dict[str, Counter[str]] = field(default_factory=dict[str, Counter[str]])

    def add(self, seed: int, outcome: Outcome | AssertionError) -> None:
        self.seeds += 1
        if isinstance(outcome, AssertionError):
            self.failed.append(seed)
            return
        self.events_digest = extend_digest(self.events_digest, outcome.events_digest)
        self.rounds += outcome.rounds
        self.faults += outcome.kinds
        self.recoveries_s.append(outcome.recovery_s)
        for key, counts in outcome.counts.items():
            self.counts.setdefault(key, Counter[str]()).update(counts)

    def figures(self) -> dict[str, object]:
        """Return the totals for a summary. Rounds, faults and recoveries count only the seeds that passed."""
        return {
            "seeds": self.seeds,
            "failed": self.failed,
            "rounds": self.rounds,
            "faults": dict(self.faults.most_common()),
            "recovery_s": Spread.of(self.recoveries_s) if self.recoveries_s else None,
            **{key: dict(counts.most_common()) for key, counts in self.counts.items()},
        }


def play_all(play: Play, seeds: Sequence[int], processes: int) -> Tally:
    """Play the seeds, and print failures and progress in their order. After Ctrl+C, return the tally so far."""
    tally = Tally()
    began_s = time.monotonic()
    with suppress(KeyboardInterrupt):
        for seed, outcome in _play_in_order(partial(_play_or_return_error, play), seeds, processes):
            tally.add(seed, outcome)
            if isinstance(outcome, AssertionError):
                _print_failure(outcome, with_traceback=len(seeds) == 1)
            if tally.seeds % _SEEDS_PER_PROGRESS_LINE == 0 or tally.seeds == len(seeds):
                progress = f"{tally.seeds} seeds, {len(tally.failed)} failed, {time.monotonic() - began_s:.0f} s"
                print(f"{progress}, slowest recovery {max(tally.recoveries_s, default=0.0):.0f} s", flush=True)
    print(f"digest of all events: {tally.events_digest}")
    print(f"failed: {tally.failed}" if tally.failed else "none failed")
    return tally


def _print_failure(error: AssertionError, *, with_traceback: bool) -> None:
    text = "".join(traceback.format_exception(error)) if with_traceback else f"\n{error}"
    print(text, flush=True)


def _play_in_order(
    attempt: Callable[[int], Outcome | AssertionError], seeds: Sequence[int], processes: int
) -> Iterator[tuple[int, Outcome | AssertionError]]:
    if processes == 1:
        yield from zip(seeds, map(attempt, seeds), strict=True)
        return
    spawn = get_context("spawn")
    with ProcessPoolExecutor(processes, spawn, initializer=gc.set_threshold, initargs=(_YOUNG_OBJECTS,)) as pool:
        yield from zip(seeds, pool.map(attempt, seeds), strict=True)


def _play_or_return_error(play: Play, seed: int) -> Outcome | AssertionError:
    try:
        return play(seed)
    except AssertionError as error:
        return error
