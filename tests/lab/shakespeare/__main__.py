"""Trains one small model on equal tokens: alone, with DDP, torchft and hivemind, and with four real Tapestry peers.

    make lab NAME=shakespeare TEXT=FILE
    python -m tests.lab.shakespeare FILE --arms own-loops ddp-nanogpt --seeds 1

FILE is data/tinyshakespeare/input.txt of github.com/karpathy/char-rnn. Every arm trains on its first 90 %, and is
scored on the whole rest. The rivals are tuned, and Tapestry gets only its defaults.
Peers share the cores, so the lab compares loss, bytes and CPU time, and not speed.

A finished run is kept until its settings or the code that it depends on change. So an interrupted lab resumes, and most
changes to Tapestry do not repeat the rivals. The exit code is 1 if a run has failed. A missed bar is only reported.
"""

import argparse
import asyncio
import hashlib
import os
import sys
from pathlib import Path
from typing import Any

import rich
from msgspec.structs import replace

from benchmarks.harness import fingerprint, make_out_folder, print_progress, save
from benchmarks.scaling.pool import Pool
from peers.demo.text.corpus import default_cache
from tests.lab.shakespeare import report, verdict
from tests.lab.shakespeare.arms import Lab
from tests.lab.shakespeare.task import Task
from tests.lab.shakespeare.with_torchft import ENVIRONMENT, Torchft

_TOKENS = 1_536_000
"""nanoGPT's 2,000 steps of 12 sequences."""
_MIN_TOKENS = 24_576
"""Two averagings of the rivals."""
_MIN_TEXT_BYTES = 50_000
_MAX_TEXT_BYTES = 20_000_000


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, metavar="FILE", help="ASCII text of 50 kB to 20 MB")
    parser.add_argument("--arms", nargs="+", choices=verdict.ARMS, default=list(verdict.ARMS), help="all if left out")
    parser.add_argument("--seeds", type=int, choices=range(1, 11), default=3, metavar="N", help="1 to 10; default: 3")
    parser.add_argument("--tokens", type=int, default=_TOKENS, help=f"of all peers: {_MIN_TOKENS:,} to {_TOKENS:,}")
    parser.add_argument("--folder", type=Path, default=default_cache() / "shakespeare", help="keeps finished runs")
    parser.add_argument("--out", type=Path, metavar="DIR", help="a folder for shakespeare.json and shakespeare.png")
    options = parser.parse_args()

    if not _MIN_TOKENS <= options.tokens <= _TOKENS:
        parser.error(f"--tokens takes {_MIN_TOKENS:,} to {_TOKENS:,}")
    if not options.text.is_file():
        parser.error(f"there is no file {options.text}: --help says where to get the text")
    if not _MIN_TEXT_BYTES <= options.text.stat().st_size <= _MAX_TEXT_BYTES:
        parser.error(f"{options.text} must have 50 kB to 20 MB")
    if not options.text.read_bytes().isascii():
        parser.error(f"{options.text} must be ASCII, so that each token is a character")
    if "torchft" in options.arms and not os.path.exists(Torchft.python):
        parser.error(f"torchft is not installed: run `make {ENVIRONMENT}/.ready`, or leave it out of --arms")
    return options


def _describe_runs(lab: Lab) -> dict[str, Any]:
    """Return every run's figures. Its charter is left out, because the details hold the settings that matter."""
    return {arm: [replace(run, charter_toml="") for run in runs] for arm, runs in lab.outcomes.items()}


def main() -> int:
    options = _parse_options()
    make_out_folder(options.out)
    machine = fingerprint()

    text = options.text.read_bytes()
    digest = hashlib.sha256(text).hexdigest()
    folder = options.folder.absolute()
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{digest}.txt").write_bytes(text)
    print_progress(f"finished runs are kept in {folder}")

    task = Task(text=str(folder / f"{digest}.txt"), tokens=options.tokens)
    with Pool(print_progress, folder) as pool:
        lab = Lab(task, range(1, options.seeds + 1), pool, folder)
        asyncio.run(lab.run(list(dict.fromkeys(options.arms))))

    rows = verdict.summarise(lab.outcomes)
    bars = verdict.judge(rows)
    rich.print(report.as_table(rows))
    for bar, judged in bars.items():
        print(f"{bar}: {judged.outcome} ({judged.figure})")
    if lab.failed:
        print_progress(f"these arms have failed, as shown above: {', '.join(lab.failed)}")
        return 1

    if options.out:
        setting = {"machine": machine, "text_sha256": digest, "tokens": options.tokens, "seeds": options.seeds}
        figures = {"rows": rows, "bars": bars, "runs": _describe_runs(lab), "tuning": lab.searches}
        save(options.out, "shakespeare", setting | figures, report.as_png(rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
