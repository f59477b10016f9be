"""Seeded random schedules of faults: `python -m tests.simulated.chaos.schedules --seed N -v` replays one.

seeds from     schedule
0              rounds by steps under a majority (`faults.py`)
10,000,000     rounds due after seconds, with auxiliary peers, goodbyes, flipped bits and faulty owners
20,000,000     any due rule and quorum, secure sums and rollbacks (`any_rules.py`)
30,000,000     the same, from the stored states of releases 0.8 and 0.9 (`upgraded.py`)
40,000,000     any rules again, with the adaptive outer schedule
50,000,000     the first three kinds in turns, with all work on chunks in threads that are late (`late_threads.py`)
"""

import argparse
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.harness import fingerprint
from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from tests.hash_seed import hold_hash_seed, replay
from tests.simulated.chaos.any_rules import AdaptiveSchedule, AnyRulesSchedule
from tests.simulated.chaos.faults import Schedule, TimedSchedule
from tests.simulated.chaos.late_threads import late_threads
from tests.simulated.chaos.seeds import Outcome, OverdueError, play_all, processor_time_limit
from tests.simulated.chaos.upgraded import UpgradedSchedule
from tests.summary import write_summary

TIMED = 10_000_000
ANY_RULES = 20_000_000
UPGRADED = 30_000_000
ADAPTIVE = 40_000_000
THREADED = 50_000_000
_KINDS = (Schedule, TimedSchedule, AnyRulesSchedule, UpgradedSchedule, AdaptiveSchedule)
TIME_LIMIT_S = 120.0
"""Processor seconds. A schedule takes about two."""


def play(seed: int, notify: Callable[[str], None] = lambda text: None) -> Outcome:
    """Runs one schedule. If a check fails, the AssertionError says how to replay it."""
    try:
        with memoised(), processor_time_limit(TIME_LIMIT_S):
            if seed >= THREADED:
                with late_threads(seed):
                    return run_virtual(_KINDS[seed % 3](seed, notify).run())
            return run_virtual(_KINDS[min(seed, ADAPTIVE) // TIMED](seed, notify).run())
    except (Exception, OverdueError) as error:
        raise AssertionError(f"seed {seed}: {error}\nreplay: {command(seed)} -v") from error


def command(seed: int) -> str:
    return replay(f"python -m tests.simulated.chaos.schedules --seed {seed}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--processes", type=int, default=1, help="how many to run at once")
    parser.add_argument("--summary", type=Path, help="write what came of them to this file, as JSON")
    parser.add_argument("-v", "--verbose", action="store_true", help="show every fault and event")
    given = parser.parse_args()
    machine = fingerprint()
    began_s = time.monotonic()
    seeds = range(given.seed, given.seed + given.count)
    tally = play_all(partial(play, notify=print) if given.verbose else play, seeds, given.processes)
    figures = {"first_seed": given.seed, **tally.figures(), "seconds": round(time.monotonic() - began_s)}
    write_summary(given.summary, machine, f"{command(given.seed)} --count {tally.seeds}", figures)
    return 1 if tally.failed or tally.seeds < given.count else 0


if __name__ == "__main__":
    hold_hash_seed()
    raise SystemExit(main())
