"""Times whole rounds of HEAD beside those of an earlier commit, to find out whether a change has made them slower.

Four whole nodes average 32 MB each over loopback, and the two commits take turns round by round. Both come from the
git history and are built in the same way. Each repetition starts new processes and gives one ratio, so the spread of
the ratios shows the machine's noise.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS
from benchmarks.allreduce.run import ENGINES
from benchmarks.harness import fingerprint, median_of, print_progress, take_turns
from tests.extensions import compile_into
from tests.lab.verification.round_time import CODECS, PEERS, start_engine
from tests.processes.old_release import KERNELS, install_release
from tests.summary import report_bars

MB = 32
MAX_RATIO = 1.02
_ROUNDS = 9
_REPETITIONS = 4
_FIGURES = ("whole_s", "cpu_s_per_peer")


def install(commit: str, folder: Path) -> None:
    install_release(commit, folder)
    kernels = folder / KERNELS.parent
    for source in kernels.glob("*.c"):
        compile_into(kernels, source, "-ffp-contract=off")


def compare(folder: Path, codec: str) -> dict[str, Any]:
    """Return the ratios of the code in `folder/after` to that in `folder/before`."""
    worker = ENGINES["tapestry-disk"].worker
    ratios: dict[str, list[float]] = {figure: [] for figure in _FIGURES}
    order = ["before", "after"]
    for _ in range(_REPETITIONS):
        order.reverse()  # neither may gain from always going first
        with ExitStack() as stack:
            plays = {name: stack.enter_context(start_engine(folder / name, worker, codec, MB)) for name in order}
            progress = codec + ", {whole_s:.2f} s"
            results = take_turns(plays, progress, rounds=_ROUNDS, warm_up=WARM_UP_ROUNDS, notify=print_progress)
        for figure in _FIGURES:
            ratio = median_of(results["after"].samples, figure) / median_of(results["before"].samples, figure)
            ratios[figure].append(round(ratio, 3))
    return {"codec": codec, "ratios": ratios}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.regression", description=__doc__)
    parser.add_argument("commit", help="the earlier commit")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    machine = fingerprint()

    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        install(options.commit, folder / "before")
        install("HEAD", folder / "after")
        cases = [compare(folder, codec) for codec in CODECS]

    bars = {case["codec"]: median(case["ratios"]["whole_s"]) < MAX_RATIO for case in cases}
    result = {"machine": machine, "command": f"{parser.prog} {options.commit}", "peers": PEERS, "mb": MB}
    return report_bars(options.out, {**result, "max_ratio": MAX_RATIO, "cases": cases, "bars": bars})


if __name__ == "__main__":
    sys.exit(main())
