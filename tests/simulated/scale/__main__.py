"""`python -m tests.simulated.scale`: a large swarm under churn, in virtual time; prints the distribution over rounds.

Exit status 1 if fewer than 99.9 % of those present were counted, if any round has two states, or if anything died of an
error.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.hash_seed import hold_hash_seed, replay
from tests.simulated.scale.measure import Round, total_share
from tests.simulated.scale.play import figures, play, report
from tests.summary import write_summary

_WANTED_SHARE = 0.999


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulated.scale", description=__doc__)
    parser.add_argument("--peers", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--regions", type=int, default=4, choices=range(1, 5))
    parser.add_argument("--churn-percent", type=float, default=5.0, help="of the peers, per minute")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--summary", type=Path, help="write what was found to this file, as JSON")
    given = parser.parse_args()
    machine = fingerprint()
    command = replay(
        f"python -m tests.simulated.scale --peers {given.peers} --rounds {given.rounds} --regions {given.regions} "
        f"--churn-percent {given.churn_percent:g} --seed {given.seed}"
    )
    print(command, file=sys.stderr, flush=True)

    def notify(each: Round) -> None:
        print(
            f"round {each.number}: {each.counted} of {each.present} counted, {each.catching_up} catching up, "
            f"attempt {each.attempt}, formed in {each.form_s:.2f} s, {each.round_s:.2f} s",
            file=sys.stderr,
            flush=True,
        )

    outcome = play(
        peers=given.peers,
        rounds=given.rounds,
        regions=given.regions,
        churn_percent=given.churn_percent,
        seed=given.seed,
        notify=notify,
    )
    print(report(outcome))
    for error in outcome.errors[:5]:
        print(f"error: {error!r}", file=sys.stderr)
    measure = outcome.measure
    is_good = total_share(measure.rounds) >= _WANTED_SHARE and not measure.splits and not outcome.errors
    write_summary(given.summary, machine, command, {"failed": not is_good, **figures(outcome)})
    if not is_good:
        print(f"failed; replay: {command}", file=sys.stderr)
    return 0 if is_good else 1


if __name__ == "__main__":
    hold_hash_seed()
    sys.exit(main())
