"""`make lab NAME=node_memory`: the peak memory of whole nodes with 128 million parameters, all vectors in memory.

The fragments and chunks are those that `found --member` writes for four members and this model. One more run has a
single fragment, as mode `gradient` does. `benchmarks/allreduce/rounds.py` defines the figure.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from benchmarks.allreduce.rounds import measure_idle, measure_peak_bytes
from benchmarks.allreduce.run import ENGINES, SECURE_IN_GROUPS, WHOLE_NODE
from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.workers.interface import Plan, Site
from tests.charters import founded_charter
from tests.summary import write_summary

PARAMETERS = 128_000_000


def founded_plan(kind: str, codec: str) -> Plan:
    charter = founded_charter(kind, PARAMETERS)
    return Plan(
        worker=ENGINES[WHOLE_NODE].worker,
        sites=(Site(),) * len(charter.members),
        codec=codec,
        elements=PARAMETERS,
        chunk_elements=charter.reduce.chunk_elements,
        fragments=charter.training.fragments,
    )


def measure(plan: Plan) -> dict[str, object]:
    print_progress(f"{plan.codec} in {plan.fragments} fragments")
    idle_bytes = max(sample["peak_bytes"] for sample in measure_idle(plan))
    return {
        "codec": plan.codec,
        "fragments": plan.fragments,
        "chunk_elements": plan.chunk_elements,
        "idle_bytes": idle_bytes,
        "peak_bytes_per_parameter": (measure_peak_bytes(plan) - idle_bytes) / plan.elements,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    machine = fingerprint()

    plain = founded_plan("plain", "int8")
    plans = (plain, founded_plan("secure", SECURE_IN_GROUPS), replace(plain, fragments=1))
    figures = {"parameters": PARAMETERS, "runs": [measure(plan) for plan in plans]}
    write_summary(options.out, machine, "python -m tests.lab.node_memory", figures)
    print(to_json(figures))


if __name__ == "__main__":
    main()
