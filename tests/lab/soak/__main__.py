"""Checks that a swarm under constant churn stays consistent and leaks no resources: `make lab NAME=soak`.

There are up to ten real peers, one of which joins or is killed every 0.5 to 2 s. Two *elders* are never killed, so that
their use of resources can be followed. The soak has three phases:

    calm       everybody up, nobody disturbed: the goodput to compare with
    churn      joins and SIGKILLs (60/40), identities that come back and fresh ones mixed; in the middle a majority dies
               between two commits
    settling   everybody gets into one round again

Exit status 1 if two peers ever reported two states of one round, if no round was committed for 30 s, if a peer ended by
itself, or if memory, file descriptors or directory records of long-lived peers grew. The seed fixes which peer is
struck after which pause, but not what it is doing then.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.lab.soak.outcome import Plan, report
from tests.lab.soak.play import Soak

FEWEST_NODES = 5
"""Two elders, and a majority that can die without them."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.lab.soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10.0, help="of churn")
    parser.add_argument("--nodes", type=int, default=10, help="at most, and in the undisturbed run")
    parser.add_argument("--calm-s", type=float, default=60.0, help="of the undisturbed run before it")
    parser.add_argument("--seed", type=int, default=0, help="what happens to whom")
    parser.add_argument("--attribute", action="store_true", help="say by line what the elders' memory grew by")
    parser.add_argument("--keep", type=Path, help="a new folder for the peers' state, kept afterwards")
    options = parser.parse_args()
    if options.nodes < FEWEST_NODES:
        parser.error(f"--nodes: at least {FEWEST_NODES}")
    plan = Plan(options.nodes, options.minutes, options.calm_s, options.seed, options.attribute)
    again = f"python -m tests.lab.soak --minutes {plan.minutes:g} --nodes {plan.nodes} --calm-s {plan.calm_s:g}"
    again += f" --seed {plan.seed}"
    with tempfile.TemporaryDirectory(prefix="soak-") as scratch:
        folder = Path(scratch) if options.keep is None else options.keep
        folder.mkdir(exist_ok=True)
        try:
            outcome = Soak(plan, folder).run()
        except AssertionError as error:
            print(f"failed: {error}\nagain: {again}", flush=True)
            return 1
    print(report(outcome))
    if outcome.growth.grown:
        print(f"again: {again}")
    return 1 if outcome.growth.grown else 0


if __name__ == "__main__":
    sys.exit(main())
