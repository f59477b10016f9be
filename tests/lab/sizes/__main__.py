"""Counts the GPU memory of open models in float32 with torch's memory tracker: `make lab NAME=sizes`.

Exits with 1 if a prediction is off by more than a tenth.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.lab.sizes.rows import LENGTH, ROWS, TOLERANCE
from tests.lab.sizes.tracker import peak_bytes
from tests.summary import write_summary


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.sizes", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    out = parser.parse_args().out
    machine = fingerprint()
    rows: list[dict[str, object]] = []
    worst = 0.0
    for row in ROWS:
        tracked = peak_bytes(row)
        error = row.tensor_bytes / tracked - 1
        worst = max(worst, abs(error))
        print(f"{row.like} on {row.devices}: {tracked / 1e9:.2f} GB tracked, prediction {error:+.1%}", flush=True)
        rows.append(
            {"like": row.like, "devices": row.devices, "tracked_bytes": tracked, "predicted_bytes": row.tensor_bytes}
        )
    write_summary(out, machine, "make lab NAME=sizes", {"sequence_length": LENGTH, "rows": rows})
    return int(worst > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())
