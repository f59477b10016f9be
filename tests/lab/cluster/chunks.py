"""Real nodes with guards and ledger make rounds of 56,051 small chunks, and no event loop may stall for a second.

That is one of four fragments of a 235 B model with chunks of a million elements.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.allreduce.run import ENGINES
from benchmarks.harness import current_commit, fingerprint, print_progress, to_json
from benchmarks.workers.control import start_workers
from benchmarks.workers.interface import Plan, Site
from tests.summary import write_summary

CHUNKS = 56_051
ELEMENTS = 128
FRAGMENTS = 4
PEERS = 2
ROUNDS = 2
STALL_BAR_S = 1.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="the result file")
    typed = parser.parse_args()
    machine = fingerprint()
    rounds = list[dict[str, float]]()
    current_commit()  # the code may change meanwhile
    shape = {"elements": FRAGMENTS * CHUNKS * ELEMENTS, "chunk_elements": ELEMENTS, "fragments": FRAGMENTS}
    plan = Plan(worker=ENGINES["tapestry-disk"].worker, sites=(Site(),) * PEERS, codec="int8", timeout_s=900, **shape)
    with start_workers(plan) as workers:
        for index in range(1, ROUNDS + 1):
            workers.ask("fill", index)
            figures = workers.ask("go", index)
            assert all(one.group_size == PEERS for one in figures), figures
            seconds = max(one.form_s + one.data_s + one.commit_s for one in figures)
            rounds.append({"seconds": seconds, "stall_s": max(one.stall_s for one in figures)})
            print_progress(f"round {index}: {rounds[-1]}")
    figures = {"chunks": CHUNKS, "peers": PEERS, **shape, "rounds": rounds}
    write_summary(typed.out, machine, "python -m tests.lab.cluster.chunks", figures)
    print(to_json(figures))
    sys.exit(any(one["stall_s"] >= STALL_BAR_S for one in rounds))


if __name__ == "__main__":
    main()
