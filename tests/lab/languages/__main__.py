"""Checks that the guards keep honest peers and leave out broken ones, on real updates: `make lab NAME=languages`.

A chunk's owner uses *guards* to leave suspicious updates out of its mean. Honest peers with different languages make
very different updates, so they are the hard case. Needs `apt-get`, the Hugging Face hub and 3 GB in the cache.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from benchmarks.harness import fingerprint, to_json
from swarm.charter.manifest import Reduce
from tests.lab.languages.guarded_groups import Row, rows
from tests.lab.languages.updates import MODEL, Training, updates

TRAININGS = (Training(3e-5), Training(1e-4), Training(1e-4, is_tied=True))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path(tempfile.gettempdir(), "languages"), help="keeps updates")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    options.cache.mkdir(parents=True, exist_ok=True)
    machine = fingerprint()
    results = list[Row]()
    for training in TRAININGS:
        for row in rows(training, updates(training, options.cache.resolve()), Reduce().chunk_elements):
            print("ok    " if row.holds else "FAILED", row, flush=True)
            results.append(row)
    if options.out:
        document = {"machine": machine, "command": "python -m tests.lab.languages", "model": MODEL, "rows": results}
        options.out.write_text(to_json(document) + "\n")
    return 0 if all(row.holds for row in results) else 1


if __name__ == "__main__":
    sys.exit(main())
