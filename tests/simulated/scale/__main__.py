"""Simulates a large swarm whose peers keep leaving and returning, and prints the distribution of its rounds' figures.

The exit status is 1 if rounds counted fewer than 99.9 % of the peers that were present, if any round has two states, or
if anything died of an error.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.hash_seed import hold_hash_seed, replay
from tests.simulated.scale.measure import RoundFigures, total_share
from tests.simulated.scale.play import format_report, play, summarise
from tests.summary import write_summary

_MIN_COUNTED_SHARE = 0.999


def _print_progress(figures: RoundFigures) -> None:
    print(
        f"round {figures.number}: {figures.counted} of {figures.present} counted, {figures.catching_up} catching up, "
        f"attempt {figures.attempt}, formed in {figures.form_s:.2f} s, {figures.round_s:.2f} s",
        file=sys.stderr,
        flush=True,
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulated.scale", description=__doc__)
    parser.add_argument("--peers", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--regions", type=int, default=4, choices=range(1, 5))
    parser.add_argument("--churn-percent", type=float, default=5.0, help="of the peers, per minute")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--summary", type=Path, help="write the results to this file, as JSON")
    options = parser.parse_args()

    machine = fingerprint()
    command = replay(
        f"python -m tests.simulated.scale --peers {options.peers} --rounds {options.rounds} "
        f"--regions {options.regions} --churn-percent {options.churn_percent:g} --seed {options.seed}"
    )
    print(command, file=sys.stderr, flush=True)

    outcome = play(
        peers=options.peers,
        rounds=options.rounds,
        regions=options.regions,
        churn_percent=options.churn_percent,
        seed=options.seed,
        notify=_print_progress,
    )
    print(format_report(outcome))
    for error in outcome.errors[:5]:
        print(f"error: {error!r}", file=sys.stderr)

    meter = outcome.meter
    is_good = total_share(meter.rounds) >= _MIN_COUNTED_SHARE and not meter.forks and not outcome.errors
    write_summary(options.summary, machine, command, {"failed": not is_good, **summarise(outcome)})
    if not is_good:
        print(f"failed; replay: {command}", file=sys.stderr)
    return 0 if is_good else 1


if __name__ == "__main__":
    hold_hash_seed()
    sys.exit(main())
