"""Compares the product's governance with a reference model over random histories. `--seed N -v` replays one."""

import argparse
import gc
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.summary import write_summary
from tests.unit.governance.histories.history import STEPS, play

_COMMAND = "python -m tests.unit.governance.histories"
_SEEDS_AT_ONCE = 20
_YOUNG_OBJECTS = 100_000
"""The garbage collector runs less often than usual, because it would walk through the large caches each time."""


def try_seed(seed: int) -> Counter[str] | None:
    """Return what has happened in a history, or None if it has failed."""
    try:
        return play(seed)
    except Exception as error:  # noqa: BLE001 - one run reports every failing seed
        place = traceback.extract_tb(error.__traceback__)[-1]
        print(f"{_COMMAND} --seed {seed} -v fails in {place.name}: {error!r:.200}", flush=True)
        return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="how many histories to play")
    parser.add_argument("--processes", type=int, default=1, help="how many to play at once")
    parser.add_argument("--summary", type=Path, help="write the results to this file, as JSON")
    parser.add_argument("-v", "--verbose", action="store_true", help="show every step of the first history, and stop")
    arguments = parser.parse_args()
    if arguments.verbose:
        play(arguments.seed, print)
        return 0

    machine = fingerprint()
    began_s = time.monotonic()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    with ProcessPoolExecutor(arguments.processes) as pool:
        outcomes = list(pool.map(try_seed, seeds, chunksize=_SEEDS_AT_ONCE))

    failed = [seed for seed, outcome in zip(seeds, outcomes, strict=True) if outcome is None]
    happened = sum(filter(None, outcomes), Counter[str]())
    figures = {
        "histories": len(seeds),
        "steps_each": STEPS,
        "failed": failed,
        "happened": dict(sorted(happened.items())),
        "seconds": round(time.monotonic() - began_s),
    }
    print(f"{len(failed)} of {len(seeds)} histories have failed, in {figures['seconds']} s")
    write_summary(arguments.summary, machine, f"{_COMMAND} --seed {arguments.seed} --count {len(seeds)}", figures)
    return 1 if failed else 0


if __name__ == "__main__":
    gc.set_threshold(_YOUNG_OBJECTS)
    raise SystemExit(main())
