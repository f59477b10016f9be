"""Records the states, times and counterexamples of every variant of the models: `make lab NAME=spec`.

It exits with 1 if a variant does not get its expected verdict.
"""

import argparse
import sys
from dataclasses import asdict
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.lab.spec import spin
from tests.lab.spec.variants import LAB_VARIANTS, VARIANTS
from tests.summary import write_summary


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.spec", description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    version = spin.find_version()
    if version is None:
        sys.exit(spin.MISSING)
    machine = fingerprint()

    rows: list[dict[str, object]] = []
    for variant in (*VARIANTS, *LAB_VARIANTS):
        search = variant.search()
        rows.append(asdict(variant) | asdict(search))
        verdict = "holds" if search.violated is None else f'violates "{search.violated}"'
        print(f"{variant.name}: {verdict} ({search.states:,} states)", flush=True)
        if search.violated != variant.violates:
            print("This is not the expected verdict.", *search.counterexample, sep="\n")

    write_summary(options.out, machine, "make lab NAME=spec", {"spin": version, "variants": rows})
    return 0 if all(row["violated"] == row["violates"] for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
