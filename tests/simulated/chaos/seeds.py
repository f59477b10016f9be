"""Plays many seeds, on as many cores as it is given, and adds up their results."""

import gc
import hashlib
import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context

from tests.summary import Spread

_ALARM_AGAIN_S = 5.0
"""Seconds between alarms, which also interrupt loops that go on while their tasks are being cancelled."""
_TELL_EVERY = 50
_YOUNG_OBJECTS = 50_000
"""New objects between two garbage collections. A simulated swarm makes many, and few of them are in cycles."""


@dataclass(frozen=True)
class Outcome:
    """The result of one schedule."""

    faults: Sequence[str]
    kinds: Counter[str]
    """How many faults of each kind."""
    rounds: int
    recovery_s: float
    """Virtual seconds from the last fault to three more rounds."""
    events_digest: str = ""
    """Of all faults and events with their times. A change that only moves code keeps it."""


def extend_digest(digest: str, text: str) -> str:
    """The digest of a series of texts, after one more."""
    return hashlib.sha256(f"{digest}{text}".encode()).hexdigest()[:16]


class OverdueError(KeyboardInterrupt):
    """A seed has exceeded its time limit. It is a KeyboardInterrupt, so that it escapes the event loop's tasks."""


@contextmanager
def processor_time_limit(limit_s: float) -> Generator[None]:
    """Raises OverdueError in work that takes longer than that.

    The limit is in processor seconds. Virtual time never waits, so an endless loop uses them up, and a busy machine
    fails no seed.

    OverdueError also replaces the errors that follow from it. An event loop that is interrupted between two steps of a
    task forgets the second, and ends with a task that waits for nothing.
    """
    overdue: OverdueError | None = None

    def ring(_signal: int, _frame: object) -> None:
        nonlocal overdue
        overdue = OverdueError(f"no end after {limit_s:g} s of computing")
        raise overdue

    before = signal.signal(signal.SIGPROF, ring)
    signal.setitimer(signal.ITIMER_PROF, limit_s, _ALARM_AGAIN_S)
    try:
        yield
    except Exception as error:
        if overdue is not None:
            raise overdue from error
        raise
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0.0)
        signal.signal(signal.SIGPROF, before)


Play = Callable[[int], Outcome]
"""Raises AssertionError for a seed that fails."""


@dataclass
class Tally:
    """All seeds so far."""

    seeds: int = 0
    failed: list[int] = field(default_factory=list[int])
    rounds: int = 0
    faults: Counter[str] = field(default_factory=Counter[str])
    recoveries_s: list[float] = field(default_factory=list[float])
    events_digest: str = ""

    def add(self, seed: int, outcome: Outcome | AssertionError) -> None:
        self.seeds += 1
        if isinstance(outcome, AssertionError):
            self.failed.append(seed)
            return
        self.events_digest = extend_digest(self.events_digest, outcome.events_digest)
        self.rounds += outcome.rounds
        self.faults += outcome.kinds
        self.recoveries_s.append(outcome.recovery_s)

    def figures(self) -> dict[str, object]:
        """Rounds, faults and recoveries are those of the seeds that did not fail."""
        return {
            "seeds": self.seeds,
            "failed": self.failed,
            "rounds": self.rounds,
            "faults": dict(self.faults.most_common()),
            "recovery_s": Spread.of(self.recoveries_s) if self.recoveries_s else None,
        }


def play_all(play: Play, seeds: Sequence[int], processes: int) -> Tally:
    """Plays them in any number of processes; prints in the order of the seeds. Ctrl+C gives those so far."""
    tally = Tally()
    began_s = time.monotonic()
    with suppress(KeyboardInterrupt):
        for seed, outcome in _outcomes(partial(_attempt, play), seeds, processes):
            tally.add(seed, outcome)
            if isinstance(outcome, AssertionError):
                print(f"\n{outcome}" if len(seeds) > 1 else "".join(traceback.format_exception(outcome)), flush=True)
            if tally.seeds % _TELL_EVERY == 0 or tally.seeds == len(seeds):
                stand = f"{tally.seeds} seeds, {len(tally.failed)} failed, {time.monotonic() - began_s:.0f} s"
                print(f"{stand}, slowest recovery {max(tally.recoveries_s, default=0.0):.0f} s", flush=True)
    print(f"digest of all events: {tally.events_digest}")
    print(f"failed: {tally.failed}" if tally.failed else "none failed")
    return tally


def _outcomes(
    attempt: Callable[[int], Outcome | AssertionError], seeds: Sequence[int], processes: int
) -> Iterator[tuple[int, Outcome | AssertionError]]:
    if processes == 1:
        yield from zip(seeds, map(attempt, seeds), strict=True)
        return
    with ProcessPoolExecutor(processes, get_context("spawn"), gc.set_threshold, (_YOUNG_OBJECTS,)) as pool:
        yield from zip(seeds, pool.map(attempt, seeds), strict=True)


def _attempt(play: Play, seed: int) -> Outcome | AssertionError:
    try:
        return play(seed)
    except AssertionError as error:
        return error
