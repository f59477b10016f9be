"""Counts open models on the lean and streamed modes with torch's memory tracker: `make lab NAME=rung_sizes`.

Exits with 1 if a prediction is off by more than a tenth.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.harness import fingerprint
from tests.lab.sizes.cases import CASES
from tests.lab.sizes.mode_tracker import track_step
from tests.lab.sizes.rows import LENGTH, TOLERANCE
from tests.summary import write_summary


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.sizes.rungs", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    out = parser.parse_args().out
    machine = fingerprint()
    rows: list[dict[str, object]] = []
    worst = 0.0
    for case in CASES:
        tracked_bytes = track_step(case.charter, case.memory_mode, case.gpu_gb * 10**9)
        row: dict[str, object] = {"like": case.like, "optimizer": case.optimizer, "rung": case.memory_mode}
        for location, counted, predicted in zip(
            ("device", "host"), tracked_bytes, (case.device_bytes, case.host_bytes), strict=True
        ):
            row[location] = {"tracked_bytes": counted, "predicted_bytes": predicted}
            if counted:
                error = predicted / counted - 1
                worst = max(worst, abs(error))
                print(f"{case}: {counted / 1e9:.2f} GB tracked on the {location}, prediction {error:+.1%}", flush=True)
        rows.append(row)
    write_summary(out, machine, "make lab NAME=rung_sizes", {"sequence_length": LENGTH, "rows": rows})
    return int(worst > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())
