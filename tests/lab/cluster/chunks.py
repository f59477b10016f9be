"""Checks that no node's event loop stalls for a second in rounds of very many chunks: `make lab NAME=nodes`.

Real nodes, with guards and ledger, make rounds of 56,051 small chunks. That is the number of chunks in one of four
fragments of a 235 B model, at a million elements each.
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
    options = parser.parse_args()
    machine = fingerprint()
    rounds = list[dict[str, float]]()
    current_commit()  # the code may change meanwhile
    shape = {"elements": FRAGMENTS * CHUNKS * ELEMENTS, "chunk_elements": ELEMENTS, "fragments": FRAGMENTS}
    plan = Plan(worker=ENGINES["tapestry-disk"].worker, sites=(Site(),) * PEERS, codec="int8", timeout_s=900, **shape)
    with start_workers(plan) as workers:
        for index in range(1, ROUNDS + 1):
            workers.ask("fill", index)
            figures = workers.ask("go", index)
            assert all(worker.group_size == PEERS for worker in figures), figures
            seconds = max(worker.form_s + worker.data_s + worker.commit_s for worker in figures)
            rounds.append({"seconds": seconds, "stall_s": max(worker.stall_s for worker in figures)})
            print_progress(f"round {index}: {rounds[-1]}")
    figures = {"chunks": CHUNKS, "peers": PEERS, **shape, "rounds": rounds}
    write_summary(options.out, machine, "python -m tests.lab.cluster.chunks", figures)
    print(to_json(figures))
    sys.exit(any(row["stall_s"] >= STALL_BAR_S for row in rounds))


if __name__ == "__main__":
    main()
