"""Pins what programs use of a release: `python -m tests.compat.programs COMMIT`, in a checkout of that commit.

With `--now FILE` instead of a commit it writes what the code at hand offers, for the comparison.
"""

import argparse
import subprocess
import sys
from pathlib import Path

from tests.compat.programs.interface import as_text, current_interface

_CODE = ("swarm", "peers", "bootstrap", "benchmarks")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.programs", description=__doc__)
    parser.add_argument("commit", nargs="?", help="the release, as `git rev-parse --short` names it")
    parser.add_argument("--now", type=Path, metavar="FILE", help="pin nothing; write what there is today")
    options = parser.parse_args()
    if (options.commit is None) == (options.now is None):
        parser.error("give either a commit or --now FILE")
    file = options.now or Path(__file__).with_name(f"{options.commit}.json")
    if options.commit is not None:
        if file.exists():
            sys.exit(f"{file} exists: what a release promised is never written anew")
        if subprocess.run(["git", "diff", "--quiet", options.commit, "--", *_CODE], check=False).returncode:
            sys.exit(f"the code here is not that of {options.commit}: check that commit out first")
    document = current_interface()
    if options.commit is not None and "failed" in document:
        sys.exit("nothing is pinned, for these commands printed no document:\n" + as_text(document["failed"]))
    file.write_text(as_text(document) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
