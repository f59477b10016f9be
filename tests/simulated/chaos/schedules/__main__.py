"""Plays random fault schedules. Whatever no option names is drawn from the seed, and `--seed N -v` replays one.

families:
  public      `found --public`: a committee, volunteers and verified means
  plain       `found --member`
  secure      `found --member --secure`: secure sums in groups
  legacy      rules that `found` no longer writes
  upgraded    such rules, beginning from the disks that release 0.8 or 0.9 left in the middle of a vote

faults:
  crashes     kills at any frame or disk write, Ctrl+C, clean stops, and the death of all peers
  network     partitions, interrupted votes, freezes and slow links
  hardware    slow trainers, flipped bits and wrong means
  dropouts    peers that are lost in a chosen phase of a secure sum (only in the family `secure`)
  rollbacks   `tapestry run rollback`
  governance  members amend, admit, ban, rekey, withdraw, leave and expel (not under legacy rules)
  member      a member, or a public run's volunteer, behaves arbitrarily (not under legacy rules)
  documents   such a member also sends arbitrary governance documents (only in a consortium of four or more)
"""

import argparse
import gc
import time
from functools import partial
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.hash_seed import hold_hash_seed
from tests.simulated.chaos.schedules.plan import Family, Faults, Options
from tests.simulated.chaos.schedules.play import play, replay_command
from tests.simulated.chaos.schedules.seeds import YOUNG_OBJECTS, play_all
from tests.summary import write_summary


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--family", type=Family, help="the kind of run")
    parser.add_argument("--faults", type=Faults, nargs="+", help="the groups of faults that strike it")
    parser.add_argument("--also", type=Faults, nargs="+", default=(), help="groups that strike besides the drawn ones")
    parser.add_argument("--late-threads", action=argparse.BooleanOptionalAction, help="delay all work on chunks")
    parser.add_argument("--processes", type=int, default=1, help="how many to run at once")
    parser.add_argument("--summary", type=Path, help="write the results to this file, as JSON")
    parser.add_argument("-v", "--verbose", action="store_true", help="show every fault and event")
    arguments = parser.parse_args()
    faults = arguments.faults and tuple(arguments.faults)
    options = Options(arguments.family, faults, arguments.late_threads, tuple(arguments.also))
    if not options.possible_families():
        parser.error(f"not all of these faults can strike the family {options.family}: see --help")

    machine = fingerprint()
    began_s = time.monotonic()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    play_seed = partial(play, options=options, notify=print) if arguments.verbose else partial(play, options=options)
    tally = play_all(play_seed, seeds, arguments.processes)

    figures = {"first_seed": arguments.seed, **tally.figures(), "seconds": round(time.monotonic() - began_s)}
    command = f"{replay_command(arguments.seed, options)} --count {tally.seeds}"
    write_summary(arguments.summary, machine, command, figures)
    return 1 if tally.failed or tally.seeds < arguments.count else 0


if __name__ == "__main__":
    hold_hash_seed()
    gc.set_threshold(YOUNG_OBJECTS)
    raise SystemExit(main())
