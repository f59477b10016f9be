"""Compares the traffic and disk writes of two real volunteers with their quotes, through three games on each PC.

The run is the founder's tutorial's. One PC is dialable, and the other is behind NAT. They take turns to play, so that
the run goes on and each has rounds to catch up on. The games are imitated. The kernel counts each PC's traffic and
writes, from before `join` until it has exited after the finish. Exit code 1 if a bar is missed.
"""

import argparse
import re
import sys
import tempfile
import time
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.wan import lab
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from peers.machine.quote import OFFLINE_REST_BYTES
from peers.running.status import read_idle_reason
from swarm import events
from tests.lab.friends import machines as friends
from tests.lab.quote import tutorial
from tests.paths import ROOT
from tests.processes.commands import Peer, assert_same_states, wait_for
from tests.processes.shared_pc import GAME

TOLERANCE = 0.2
GAMES = 3
DIALABLE = "ada"
BEHIND_NAT = "bo"
_GAME_ROUNDS = 2
_LIMIT_S = 3600.0

_server, _pc, *_others = friends.TOPOLOGY.hosts
TOPOLOGY = replace(friends.TOPOLOGY, hosts=(_server, replace(_pc, nat=False, silent=False), *_others))
_WITH_GAMES = "from tests.processes.shared_pc import imitate_games, main; imitate_games(); main()"
# The kernel adds the writes of every process that has ended to those of its parent, and so to this shell's.
_COUNT_WRITES = '"$@"; status=$?; cat /proc/$$/io > "$IO_FILE"; exit $status'
_SIZE = r"([\d.]+)(?: ([MGT])B)?-([\d.]+) ([MGT])B"


def join(machines: friends.Machines, name: str) -> Peer:
    files = (f"GAME_FILE={Path(name).absolute()}.game", f"IO_FILE={Path(name).absolute()}.io")
    program = ("env", f"PYTHONPATH={ROOT}", *files, "sh", "-c", _COUNT_WRITES, "sh", sys.executable, "-c", _WITH_GAMES)
    return machines.join(name, "--machine", "shared", program=program)


def play_game(pc: Peer, server: Peer) -> dict[str, Any]:
    """Play while the others commit some rounds, and wait until the PC's update counts again."""
    game_file = pc.state.with_suffix(".game")
    began_s = time.monotonic()
    game_file.touch()
    wait_for("the peer to give way", lambda: read_idle_reason(pc.state) == GAME)
    left_round = server.round
    server.wait_for_round(left_round + _GAME_ROUNDS)

    game_file.unlink()
    ended_s = time.monotonic()
    pc.wait_for_own_update(after_round=server.round)
    return {
        "played_s": round(ended_s - began_s),
        "counts_again_s": round(time.monotonic() - ended_s),
        "returned_by": pc.events_of(events.StateReady)[-1].source,
    }


def quoted_range(pc: Peer, cost: str) -> list[int]:
    """Return both ends of the range of "traffic" or "writes" on the consent screen, in bytes."""
    quote = re.search(f"Whole run, .*?{_SIZE} {cost}", pc.output)
    assert quote, pc.output
    low, low_unit, high, high_unit = quote.groups()
    units = {"M": 1e6, "G": 1e9, "T": 1e12}
    return [round(float(low) * units[low_unit or high_unit]), round(float(high) * units[high_unit])]


def read_costs(network: lab.Lab, pc: Peer) -> dict[str, Any]:
    """Return the quoted and the measured costs of a PC that has exited."""
    link = network.counters().hosts[friends.NAMES.index(pc.state.name)]
    counters = dict(line.split(": ") for line in pc.state.with_suffix(".io").read_text().splitlines())
    low_bytes, high_bytes = quoted_range(pc, "traffic")
    # The upper end includes a month of rest, which would hide any error in so short a run.
    traffic_range = [low_bytes, round(high_bytes - OFFLINE_REST_BYTES)]
    return {
        "traffic": {"quoted_bytes": traffic_range, "measured_bytes": link.in_bytes + link.out_bytes},
        "writes": {"quoted_bytes": quoted_range(pc, "writes"), "measured_bytes": int(counters["write_bytes"])},
    }


def measure(network: lab.Lab, machines: friends.Machines) -> dict[str, Any]:
    server = machines.server
    pcs: dict[str, Peer] = {}
    for name in (DIALABLE, BEHIND_NAT):
        pcs[name] = join(machines, name)
        pcs[name].wait_for(events.FirstCounted, limit_s=_LIMIT_S)

    games: dict[str, list[dict[str, Any]]] = {name: [] for name in pcs}
    for _ in range(GAMES):
        for name, pc in pcs.items():
            games[name].append(play_game(pc, server))
            print_progress(f"round {server.round}, {name}: {games[name][-1]}")

    server.wait_for(events.RestBegan, limit_s=_LIMIT_S)
    machines.run_as_founder("run", "finish", machines.invite, "--identity", "run-founder.key")
    for pc in pcs.values():
        assert pc.end(limit_s=_LIMIT_S) == 0, pc.stderr
    assert_same_states(server, *pcs.values())

    kinds = {"dialable": DIALABLE, "behind_nat": BEHIND_NAT}
    figures = {kind: {"games": games[name], **read_costs(network, pcs[name])} for kind, name in kinds.items()}
    return {"rounds": server.round, "pcs": figures}


def is_within_quote(cost: dict[str, Any]) -> bool:
    low_bytes, high_bytes = cost["quoted_bytes"]
    return (1 - TOLERANCE) * low_bytes <= cost["measured_bytes"] <= (1 + TOLERANCE) * high_bytes


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", default="450k", help="a plan that outlasts the games")
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run and the machines' screens")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    command = f"python -m tests.lab.quote.games --tokens {options.tokens}"
    result: dict[str, Any] = {"command": command, "machine": fingerprint(), "model": tutorial.PYTHIA}

    # Not in /tmp: where that lies in memory, the kernel counts no writes.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch, chdir(options.folder or scratch):
        tutorial.prepare_text(tutorial.PYTHIA)
        tutorial.found("run", tutorial.PYTHIA, "--tokens", options.tokens)
        with lab.start_lab(TOPOLOGY) as network, ExitStack() as stack:
            result |= measure(network, friends.Machines(network, stack))

    met = {
        f"{kind}: {cost} within 20 % of the quoted range": is_within_quote(figures[cost])
        for kind, figures in result["pcs"].items()
        for cost in ("traffic", "writes")
    }
    print(to_json(result | {"bars": met}))
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
