"""Simulates the short rounds that `found` plans for a fast swarm: `make lab NAME=plan`.

The charter is that of `found --public --peers 50 --tflops 30 --tokens 100B` for a billion parameters. The run has the
one server that this plan assumes. All but two PCs arrive together and download the state from it. Those two come once
the rounds are at their planned pace.
"""

import argparse
import math
import sys
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from benchmarks.harness import make_out_folder, print_progress, save, show
from benchmarks.home import day, report
from benchmarks.home.play import play
from peers.founding.options import RunOptions
from peers.machine.accelerator import GPU_TFLOPS
from tests.charters import lone_founders_charter
from tests.hash_seed import hold_hash_seed

PEERS = 50
TFLOPS = 30.0
OPTIONS = RunOptions(
    name="plan", config_json="{}", is_open=True, is_public=True, peers=PEERS, tflops=TFLOPS, tokens=100 * 10**9
)
_NEWCOMERS = 2
_NEWCOMERS_ARRIVE_S = 55 * day.MINUTE_S


def draw_hosts(setup: day.Setup) -> list[day.Host]:
    """Return the usual machines with this lab's timetable, and with the planned mean speed."""
    drawn = day.hosts(setup)
    hosts = drawn[: setup.servers]
    pcs = drawn[setup.servers :]
    speed_factor = TFLOPS / GPU_TFLOPS / fmean(pc.speed for pc in pcs)
    for number, pc in enumerate(pcs):
        # The result states the longest wait for each kind of PC, so the crowd counts as night PCs.
        is_newcomer = number >= len(pcs) - _NEWCOMERS
        from_s = _NEWCOMERS_ARRIVE_S if is_newcomer else day.MINUTE_S + number
        kind = "steady" if is_newcomer else "night"
        hosts.append(replace(pc, kind=kind, speed=speed_factor * pc.speed, stays=(day.Stay(from_s, math.inf),)))
    return hosts


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.plan", description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="write the result and its plot into this folder")
    options = parser.parse_args()
    make_out_folder(options.out)

    links = {"up_mbit": 20.0, "down_mbit": 100.0, "server_mbit": 1000.0, "nat_share": 0.8, "night_share": 0.8}
    setup = day.Setup(peers=PEERS, days=0.06, seed=0, servers=1, **links)
    charter = lone_founders_charter(OPTIONS, 10**9)
    hosts = draw_hosts(setup)
    document = play(charter, setup, print_progress, hosts=hosts)
    save(options.out, "home", document, report.plot(document, hosts))
    show(document, report.lines(document), as_json=False)
    return 1 if document.forks or document.errors else 0


if __name__ == "__main__":
    hold_hash_seed()
    sys.exit(main())
