"""Measures a day's disk growth, writes and traffic of real peers: `make lab NAME=disk`.

The figures are compared with what `tapestry join` states, and with the simulation of `tapestry bench home`.
The run is the public one at a 235th of its size, so that its saves come after a few dozen rounds.
Exit code 1 if a bar is missed.
"""

import argparse
import re
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.harness import current_commit, fingerprint, to_json
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from peers.machine.daily import DailyCosts
from peers.training.state.files import STATE_FILE
from swarm import events
from swarm.charter import files
from swarm.storage.store import snapshot_rounds
from swarm.storage.write_budget import DAY_S
from tests.lab.disk import steady
from tests.lab.disk.real import BEHIND_NAT, DIALABLE, KEPT, OTHER, OWNER, Reading, Swarm
from tests.processes.commands import Peer, run_in_process, wait_for

ROUNDS = 31
"""About the pause between two saves of the inner optimizer, and two checkpoints."""
_SIZE = r"([\d.,]+) ([kMGT])B"
_DAY = re.compile(f"grows by about {_SIZE} and takes {_SIZE} of writes, and its traffic is {_SIZE}")
_DISK_SPACE = re.compile(f"and {_SIZE} of disk")


def sizes_in(pattern: re.Pattern[str], peer: Peer) -> list[int]:
    """The numbers of bytes in a sentence on a peer's screen."""
    match = pattern.search(" ".join(peer.stdout.split()))
    assert match is not None, peer.stdout
    pairs = zip(match.groups()[::2], match.groups()[1::2], strict=True)
    return [round(float(number.replace(",", "")) * 1000 ** " kMGT".index(unit)) for number, unit in pairs]


def daily_costs(before: Reading, after: Reading) -> DailyCosts:
    """Extrapolate the difference between two readings to a whole day."""
    times = DAY_S / (after.at_s - before.at_s)
    return DailyCosts(
        growth_bytes=round(times * sum(after.sizes[name] - before.sizes[name] for name in KEPT)),
        written_bytes=round(times * (after.written_bytes - before.written_bytes)),
        traffic_bytes=round(times * (after.traffic_bytes - before.traffic_bytes)),
    )


def start_pcs(swarm: Swarm) -> None:
    """Starts all PCs. The two measured ones start last, so that `join` sees the whole run."""
    for host in range(OWNER, OTHER):
        swarm.join(host)
    swarm.wait_for_all_in_roster()
    swarm.join(OTHER)
    swarm.wait_for_all_in_roster()
    swarm.stop(OWNER)
    swarm.join(OWNER).wait_for(events.BytesOut, lambda event: event.by_kind.get("result", 0) > 0)
    swarm.wait_for_all_in_roster()
    wait_for("the inner optimizer's first save", (swarm.peers[OTHER].state / "trainer" / STATE_FILE).exists)
    swarm.await_round(swarm.server.round + 1)


def measure(swarm: Swarm) -> dict[str, dict[str, Any]]:
    """Measure a dialable PC and one behind NAT over `ROUNDS` rounds, and then stop them."""
    hosts = {"dialable": OWNER, "behind_nat": OTHER}
    before = {host: swarm.read(host) for host in hosts.values()}
    swarm.await_round(swarm.server.round + ROUNDS)
    after = {host: swarm.read(host) for host in hosts.values()}
    figures: dict[str, dict[str, Any]] = {}
    for kind, host in hosts.items():
        peer = swarm.peers[host]
        grown = after[host].sizes - before[host].sizes
        growth, written, traffic = sizes_in(_DAY, peer)
        swarm.stop(host)
        stopped_at = peer.events_of(events.NodeStopped)[-1].round
        figures[kind] = {
            "has_built_in_trainer": host == OTHER,
            "mean_round_s": round((after[host].at_s - before[host].at_s) / ROUNDS, 2),
            "measured": daily_costs(before[host], after[host]),
            "stated": DailyCosts(growth_bytes=growth, written_bytes=written, traffic_bytes=traffic),
            "grown_bytes": dict(sorted(grown.items())),
            "bounded_bytes": sum(size for name, size in after[host].sizes.items() if name not in KEPT),
            "stated_bounded_bytes": sizes_in(_DISK_SPACE, peer)[0],
            "saves_at_its_stop": (peer.state / "residual").exists() and snapshot_rounds(peer.state)[0] == stopped_at,
            "ledger_verifies": run_in_process("audit", "verify", peer.state).returncode == 0,
        }
    return figures


def compare(charter_path: Path, kinds: dict[str, dict[str, Any]]) -> None:
    """Adds the figures of `bench home`. Its PCs save an inner optimizer, so a stand-in's writes are not judged."""
    charter = files.read(charter_path).charter
    seconds = 60 + (2 * ROUNDS + 2) * charter.training.round_seconds
    usual = steady.simulate_typical_costs(charter, pcs=DIALABLE + BEHIND_NAT, dialable=DIALABLE, seconds=seconds)
    for kind, figures in kinds.items():
        figures["simulated"] = getattr(usual, kind).simulated
        figures["stated_over_measured"] = steady.cost_ratios(figures["stated"], figures["measured"])
        figures["simulated_over_measured"] = steady.cost_ratios(figures["simulated"], figures["measured"])
        if not figures["has_built_in_trainer"]:
            del figures["simulated_over_measured"]["written_bytes"]


def bars(kinds: dict[str, dict[str, Any]]) -> dict[str, bool]:
    def are_near(name: str) -> bool:
        return all(abs(ratio - 1) <= steady.TOLERANCE for figures in kinds.values() for ratio in figures[name].values())

    return {
        "join's statement is within 20 %": are_near("stated_over_measured"),
        "the model of bench home is within 20 %": are_near("simulated_over_measured"),
        "all other files stay within join's room": all(
            figures["bounded_bytes"] <= figures["stated_bounded_bytes"] for figures in kinds.values()
        ),
        "a clean stop saves checkpoint and residual": all(figures["saves_at_its_stop"] for figures in kinds.values()),
        "the ledgers verify": all(figures["ledger_verifies"] for figures in kinds.values()),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    current_commit()  # the code may change meanwhile
    computer = fingerprint()
    # Not in /tmp: where that lies in memory, the kernel counts no writes.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
        with ExitStack() as stack:
            swarm = Swarm(Path(scratch), stack)
            start_pcs(swarm)
            kinds = measure(swarm)
        compare(swarm.charter, kinds)
        charter = files.read(swarm.charter).charter
    size = {"parameters": charter.model.parameters, "round_seconds": charter.training.round_seconds, "rounds": ROUNDS}
    met = bars(kinds)
    text = to_json({"command": "python -m tests.lab.disk", "machine": computer, **size, "pcs": kinds, "bars": met})
    print(text)
    if options.out:
        options.out.write_text(text + "\n")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
