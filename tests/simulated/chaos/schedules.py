"""Plays random fault schedules. `python -m tests.simulated.chaos.schedules --seed N -v` replays one.

A schedule is a swarm and a series of faults that are drawn from one seed (`faults.py`). The seed also picks its kind:

seeds from     kind of schedule
0              rounds that end after a number of steps, under a majority quorum
10,000,000     timed rounds, with auxiliary peers, clean departures, flipped bits and faulty owners
20,000,000     any rules, including secure sums and rollbacks (`any_rules.py`)
30,000,000     any rules, starting from the disks of release 0.8 or 0.9 (`upgraded.py`)
40,000,000     any rules, with the adaptive outer step
50,000,000     the first three kinds in turn, with all work on chunks in delayed threads (`late_threads.py`)
60,000,000     a member that behaves arbitrarily, in a run that tolerates faults (`arbitrary/`)
70,000,000     secure sums in groups, with dropouts in every phase (`grouped.py`); every fifth has delayed threads
"""

import argparse
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from benchmarks.harness import fingerprint
from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from tests.hash_seed import hold_hash_seed, replay
from tests.simulated.chaos.any_rules import AdaptiveSchedule, AnyRulesSchedule
from tests.simulated.chaos.arbitrary.schedule import ArbitrarySchedule
from tests.simulated.chaos.faults import SEEDS_PER_KIND, Schedule, TimedSchedule
from tests.simulated.chaos.grouped import GroupedSchedule
from tests.simulated.chaos.late_threads import late_threads
from tests.simulated.chaos.seeds import Outcome, OverdueError, play_all, processor_time_limit
from tests.simulated.chaos.upgraded import UpgradedSchedule
from tests.summary import write_summary

# The first seed of each kind.
TIMED = 10_000_000
ANY_RULES = 20_000_000
UPGRADED = 30_000_000
ADAPTIVE = 40_000_000
THREADED = 50_000_000
ARBITRARY = 60_000_000
GROUPED = 70_000_000
_KINDS = (Schedule, TimedSchedule, AnyRulesSchedule, UpgradedSchedule, AdaptiveSchedule)
TIME_LIMIT_S = 120.0
"""The processor time after which a schedule fails. One usually takes about two seconds."""


def play(seed: int, notify: Callable[[str], None] = lambda text: None) -> Outcome:
    """Play one schedule. If a check fails, the AssertionError says how to replay it."""
    try:
        with memoised(), processor_time_limit(TIME_LIMIT_S):
            if seed >= GROUPED:
                with late_threads(seed) if seed % 5 == 2 else nullcontext():
                    return run_virtual(GroupedSchedule(seed, notify).run())
            if seed >= ARBITRARY:
                return ArbitrarySchedule(seed, notify).play()
            if seed >= THREADED:
                kind = _KINDS[seed % 3]
                with late_threads(seed):
                    return run_virtual(kind(seed, notify).run())
            kind = _KINDS[seed // SEEDS_PER_KIND]
            return run_virtual(kind(seed, notify).run())
    except (Exception, OverdueError) as error:
        raise AssertionError(f"seed {seed}: {error}\nreplay: {replay_command(seed)} -v") from error


def replay_command(seed: int) -> str:
    return replay(f"python -m tests.simulated.chaos.schedules --seed {seed}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--processes", type=int, default=1, help="how many to run at once")
    parser.add_argument("--summary", type=Path, help="write the results to this file, as JSON")
    parser.add_argument("-v", "--verbose", action="store_true", help="show every fault and event")
    options = parser.parse_args()

    machine = fingerprint()
    began_s = time.monotonic()
    seeds = range(options.seed, options.seed + options.count)
    play_seed = partial(play, notify=print) if options.verbose else play
    tally = play_all(play_seed, seeds, options.processes)

    figures = {"first_seed": options.seed, **tally.figures(), "seconds": round(time.monotonic() - began_s)}
    write_summary(options.summary, machine, f"{replay_command(options.seed)} --count {tally.seeds}", figures)
    return 1 if tally.failed or tally.seeds < options.count else 0


if __name__ == "__main__":
    hold_hash_seed()
    raise SystemExit(main())
