"""Plays the fault schedules of many seeds, in one process or several, and adds up their results."""

import gc
import hashlib
import signal
import time
import traceback
from asyncio import base_events
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial, reduce
from multiprocessing import get_context
from types import FrameType

from tests.summary import Spread

_ALARM_AGAIN_S = 5.0
"""The alarm repeats, so that it also interrupts a loop that continues while its tasks are being cancelled."""
_ALARM_POSTPONED_S = 0.001
_SEEDS_PER_PROGRESS_LINE = 50
YOUNG_OBJECTS = 50_000
"""New objects between two garbage collections. A simulated swarm makes many, and few of them are in cycles."""


@dataclass(frozen=True)
class Outcome:
    """The result of one schedule."""

    family: str
    rounds: int
    recovery_s: float
    """Virtual seconds from the last fault or command until the swarm had recovered."""
    events_digest: str
    """A hash of all faults and events with their times, which a change that only moves code must not alter."""
    counts: Mapping[str, Counter[str]]
    """How often things have happened, by their heading in the summary."""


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

    def raise_overdue(_signal: int, frame: FrameType | None) -> None:
        nonlocal overdue
        if frame is not None and frame.f_code.co_filename == base_events.__file__:
            # In Python 3.14, the backward jump of the loop in `run_forever` lies outside its `try`. An error raised
            # there skips the clean-up, after which this thread can never run another event loop.
            signal.setitimer(signal.ITIMER_PROF, _ALARM_POSTPONED_S, _ALARM_AGAIN_S)
            return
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

    outcomes: dict[int, Outcome] = field(default_factory=dict[int, Outcome])
    failed: list[int] = field(default_factory=list[int])

    @property
    def seeds(self) -> int:
        return len(self.outcomes) + len(self.failed)

    @property
    def events_digest(self) -> str:
        return reduce(extend_digest, (outcome.events_digest for outcome in self.outcomes.values()), "")

    def figures(self) -> dict[str, object]:
        """Return the totals for a summary. Families and counts include only the seeds that passed."""
        by_family = defaultdict[str, list[Outcome]](list)
        totals = defaultdict[str, Counter[str]](Counter)
        for outcome in self.outcomes.values():
            by_family[str(outcome.family)].append(outcome)
            for heading, counts in outcome.counts.items():
                totals[heading] += counts
        return {
            "seeds": self.seeds,
            "failed": self.failed,
            "families": {family: _figures_of(outcomes) for family, outcomes in sorted(by_family.items())},
            **{heading: dict(counts.most_common()) for heading, counts in sorted(totals.items())},
        }


def _figures_of(outcomes: Sequence[Outcome]) -> dict[str, object]:
    return {
        "passed": len(outcomes),
        "rounds": sum(outcome.rounds for outcome in outcomes),
        "recovery_s": Spread.of([outcome.recovery_s for outcome in outcomes]),
    }


def play_all(play: Play, seeds: Sequence[int], processes: int) -> Tally:
    """Play the seeds, and print failures and progress in their order. After Ctrl+C, return the tally so far."""
    tally = Tally()
    began_s = time.monotonic()
    with suppress(KeyboardInterrupt):
        for seed, outcome in _play_in_order(partial(_play_or_return_error, play), seeds, processes):
            if isinstance(outcome, AssertionError):
                tally.failed.append(seed)
                _print_failure(outcome, with_traceback=len(seeds) == 1)
            else:
                tally.outcomes[seed] = outcome
            if tally.seeds % _SEEDS_PER_PROGRESS_LINE == 0 or tally.seeds == len(seeds):
                print(
                    f"{tally.seeds} seeds, {len(tally.failed)} failed, {time.monotonic() - began_s:.0f} s", flush=True
                )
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
    with ProcessPoolExecutor(processes, spawn, initializer=gc.set_threshold, initargs=(YOUNG_OBJECTS,)) as pool:
        yield from zip(seeds, pool.map(attempt, seeds), strict=True)


def _play_or_return_error(play: Play, seed: int) -> Outcome | AssertionError:
    try:
        return play(seed)
    except AssertionError as error:
        return error
