"""Times whole rounds with verified means and one tolerated fault beside release 0.10: `make lab NAME=verification`.

Four whole nodes in processes of their own average 128 MB each over loopback, with a ledger, a disk and outer momentum.
Release 0.10 comes from the git history, and has what its `found --member` wrote: guards, or secure sums. This release
runs twice, with those settings and with the ones that `found --member` writes now.

The three take turns round by round, because the speed of a shared machine changes within minutes. Each repetition
starts new processes and gives one ratio. Loopback and a shared processor are the worst case, because a round then
consists only of computing.
"""

import argparse
import filecmp
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS
from benchmarks.allreduce.run import ENGINES, SECURE
from benchmarks.harness import (
    ELEMENTS_PER_MB,
    BenchError,
    RunRound,
    Sample,
    fingerprint,
    median_of,
    print_progress,
    take_turns,
)
from peers.founding.clusters import chunk_elements
from tests.extensions import compile_into
from tests.paths import ROOT
from tests.processes.old_release import KERNELS, RELEASE_0_10, install_release
from tests.summary import report_bars

PEERS = 4
MB = 128
CODECS = ("int8", SECURE)
MAX_RATIO = 1.2
OLD = "0.10"
UNVERIFIED = "unverified"
VERIFIED = "verified"

_PLAYER = """
import json, sys
from benchmarks.workers import control
from benchmarks.workers.interface import Plan, Site

start_workers = getattr(control, "start_workers", None) or control.started
check_round = getattr(control.Workers, "check_round", None) or control.Workers.checked
settings = json.loads(sys.argv[1])
sites = (Site(),) * settings.pop("peers")
with start_workers(Plan(sites=sites, **settings)) as workers:
    for line in sys.stdin:
        index = int(line)
        workers.ask("fill", index)
        cpu_before_s = workers.cpu_s()
        figures = workers.ask("go", index)
        cpu_s = (workers.cpu_s() - cpu_before_s) / len(sites)
        whole_s = max(peer.form_s + peer.data_s + peer.commit_s for peer in figures)
        is_complete = check_round(workers, index, figures) is not None
        print(json.dumps({"whole_s": whole_s, "cpu_s_per_peer": cpu_s} if is_complete else None), flush=True)
    workers.ask("close")
"""
"""Plays a round for each number on its input, with the harness of either release. Two names differ between them."""


def install_old_release(packages: Path) -> None:
    """Install release 0.10 with all its C kernels. Those that have not changed get this installation's own build."""
    install_release(RELEASE_0_10, packages)
    old_kernels = packages / KERNELS.parent
    new_kernels = ROOT / KERNELS.parent
    for source in old_kernels.glob("*.c"):
        library = new_kernels / f"{source.stem}.abi3.so"
        same_files, _, _ = filecmp.cmpfiles(old_kernels, new_kernels, [source.name, "_shared.h"], shallow=False)
        if len(same_files) == 2 and library.exists():
            shutil.copy(library, old_kernels)
        else:
            compile_into(old_kernels, source, "-ffp-contract=off")


@contextmanager
def start_engine(packages: Path, worker: str, codec: str) -> Generator[RunRound]:
    """Start the workers of the release in the folder `packages`, and yield a function that plays one round on them."""
    elements = MB * ELEMENTS_PER_MB
    settings = {
        "worker": worker,
        "peers": PEERS,
        "codec": codec,
        "elements": elements,
        "chunk_elements": chunk_elements(elements, PEERS),
    }
    command = ("env", f"PYTHONPATH={packages}", sys.executable, "-c", _PLAYER, json.dumps(settings))
    with subprocess.Popen(command, cwd=packages, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as player:

        def play(index: int) -> Sample | None:
            assert player.stdout is not None
            print(index, file=player.stdin, flush=True)
            answer = player.stdout.readline()
            if not answer:
                raise BenchError(f"the workers in {packages} have ended")
            return json.loads(answer)

        yield play


def time_repetition(old_packages: Path, codec: str, rounds: int) -> dict[str, list[Sample]]:
    """Start all three engines anew, and return the samples of each."""
    whole_node = ENGINES["tapestry-disk"].worker
    engines = {
        OLD: (old_packages, whole_node),
        UNVERIFIED: (ROOT, whole_node),
        VERIFIED: (ROOT, ENGINES["tapestry-verified"].worker),
    }
    with ExitStack() as stack:
        plays = {name: stack.enter_context(start_engine(*engine, codec)) for name, engine in engines.items()}
        progress = codec + ", {whole_s:.2f} s, {cpu_s_per_peer:.2f} CPU s per peer"
        results = take_turns(plays, progress, rounds=rounds, warm_up=WARM_UP_ROUNDS, notify=print_progress)
    return {name: result.samples for name, result in results.items()}


def summarise(codec: str, repetitions: list[dict[str, list[Sample]]]) -> dict[str, Any]:
    """Return each engine's medians over all rounds, and its time relative to release 0.10 in each repetition."""
    engines: dict[str, Any] = {}
    for name in repetitions[0]:
        samples = [sample for repetition in repetitions for sample in repetition[name]]
        ratios = [median_of(timed[name], "whole_s") / median_of(timed[OLD], "whole_s") for timed in repetitions]
        engines[name] = {
            "whole_s": round(median_of(samples, "whole_s"), 3),
            "cpu_s_per_peer": round(median_of(samples, "cpu_s_per_peer"), 3),
            "ratio": round(median(ratios), 3),
            "ratios": [round(ratio, 3) for ratio in ratios],
        }
    return {"codec": codec, "engines": engines}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--codec", action="append", choices=sorted(ENGINES["tapestry"].codecs), help="repeatable")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    codecs = options.codec or CODECS
    machine = fingerprint()

    cases: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as folder:
        old_packages = Path(folder)
        install_old_release(old_packages)
        for codec in codecs:
            repetitions = [time_repetition(old_packages, codec, options.rounds) for _ in range(options.repetitions)]
            cases.append(summarise(codec, repetitions))

    command = "python -m tests.lab.verification.round_time"
    command += "".join(f" --codec {codec}" for codec in codecs)
    command += f" --rounds {options.rounds} --repetitions {options.repetitions}"
    bars = {case["codec"]: case["engines"][VERIFIED]["ratio"] <= MAX_RATIO for case in cases}
    result = {"machine": machine, "command": command, "peers": PEERS, "mb": MB, "max_ratio": MAX_RATIO}
    return report_bars(options.out, {**result, "cases": cases, "bars": bars})


if __name__ == "__main__":
    sys.exit(main())
