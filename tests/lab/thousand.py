"""Simulates the public run with 1,000 PCs, and judges it by three targets: `make lab NAME=thousand`.

Ten rounds in a row hold all PCs and are on time, 90 % of the tokens count, and the leader sends at most 20 MB of
coordination a round. The exit status is 1 if a bar is missed, or after a fork or an error.
"""

import argparse
import sys
from pathlib import Path

from benchmarks.harness import to_json
from benchmarks.home import charters, report
from benchmarks.home.day import Setup
from benchmarks.home.figures import Document
from benchmarks.home.play import play
from tests.hash_seed import hold_hash_seed

BARS = ("full_rounds", "counted_share", "leader_bytes_per_round", "forks", "errors")


def simulate_public_run(peers: int, days: float) -> Document:
    """The public run with more PCs, as `tapestry bench home --peers N --days D` plays it."""
    charter = charters.as_public(charters.founded_charter(10**9, 20))
    links = {"up_mbit": 20.0, "down_mbit": 100.0, "server_mbit": 1000.0, "nat_share": 0.8, "night_share": 0.8}
    setup = Setup(peers=peers, days=days, seed=0, servers=charters.servers_needed(charter, peers), **links)
    return play(charter, setup, lambda text: print(text, file=sys.stderr, flush=True))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.thousand", description=__doc__)
    parser.add_argument("--days", type=float, default=0.039, help="0.06 adds power cuts, and the loss of a server")
    parser.add_argument("--out", type=Path, help="write the result to this file")
    options = parser.parse_args()
    document = simulate_public_run(1000, options.days)
    if options.out is not None:
        options.out.write_text(to_json(document) + "\n", encoding="utf-8")
    print(report.title(document))
    bars = [bar for bar in document.bars if bar.name in BARS]
    for bar in bars:
        print(f"{bar.name}: {report.format_figure(bar.name, getattr(document, bar.name))}, {report.VERDICTS[bar.met]}")
    return 0 if all(bar.met for bar in bars) else 1


if __name__ == "__main__":
    hold_hash_seed()
    sys.exit(main())
