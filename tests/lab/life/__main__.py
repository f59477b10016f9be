"""Plays a consortium's whole life with real processes, on hosts in network namespaces: `make lab NAME=life`.

`story.py` has the stages. One that fails ends the lab with the screen of the failed command. The exit code is also 1
unless the planted secrets can be extracted before the withdrawal, and not after the retraining.
"""

import argparse
import sys
import tempfile
import time
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, print_progress
from benchmarks.wan import inside, lab
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from benchmarks.wan.topology import Host, Topology
from tests.lab.life.machines import Machine
from tests.lab.life.story import Life
from tests.summary import report_bars

_RATE_BPS = 100_000_000
HOSTS = {
    "server": Host(rate_bps=_RATE_BPS),
    "new-server": Host(rate_bps=_RATE_BPS),
    "berlin": Host(rate_bps=_RATE_BPS),
    "paris": Host(rate_bps=_RATE_BPS),
    "madrid": Host(rate_bps=_RATE_BPS, nat=True),
    "lyon": Host(rate_bps=_RATE_BPS),
    "sevilla": Host(rate_bps=_RATE_BPS),
}
TOPOLOGY = Topology(hosts=tuple(HOSTS.values()), round_trip_s=0.02)


def play(network: lab.Lab, cleanup: ExitStack) -> dict[str, Any]:
    """Play all stages in the current folder, and return their durations and the story's figures."""
    machines: dict[str, Machine] = {}
    for index, name in enumerate(HOSTS):
        prefix = (sys.executable, "-m", inside.__name__, str(network.namespace_of(index)))
        machines[name] = Machine(name, cleanup, prefix)

    life = Life(machines)
    stages = (
        life.enrol,
        life.add_documents,
        life.lose_a_disk,
        life.restore_a_backup,
        life.lose_a_key,
        life.move_the_server,
        life.admit_two_members,
        life.expel_a_sponsor,
        life.learn_the_secrets,
        life.withdraw_and_retrain,
        life.let_the_newcomer_leave,
        life.retrain_as_long_as_before,
        life.finish_with_a_machine_off,
        life.export,
        life.check_the_secrets_are_gone,
        life.audit,
    )
    seconds_by_stage: dict[str, int] = {}
    for stage in stages:
        name = stage.__name__.replace("_", " ")
        began_s = time.monotonic()
        stage()
        seconds_by_stage[name] = round(time.monotonic() - began_s)
        print_progress(f"{name}: {seconds_by_stage[name]} s")

    commands = sum(len(machine.screens) for machine in machines.values())
    return {"seconds_by_stage": seconds_by_stage, "commands": commands, **life.figures}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run and the machines' screens")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    become_root_of_a_user_namespace()

    result: dict[str, Any] = {"machine": fingerprint(), "command": "make lab NAME=life", "network": TOPOLOGY}
    with (
        tempfile.TemporaryDirectory() as scratch,
        chdir(options.folder or scratch),
        lab.start_lab(TOPOLOGY) as network,
        ExitStack() as cleanup,
    ):
        result |= play(network, cleanup)

    result["bars"] = {
        "the secrets can be extracted before the withdrawal": not result["extraction_before"]["passed"],
        "they cannot after the retraining": result["extraction_after"]["passed"],
    }
    return report_bars(options.out, result)


if __name__ == "__main__":
    sys.exit(main())
