"""Real nodes make rounds of a large model, beside `doctor`'s prediction: `make lab NAME=nodes`.

`found` plans the run as for clusters. Each peer is `tapestry peer` with guards, ledger and disk. Its trainer is a
stand-in that hands over noise, because no machine here holds a job of that size. The first peer keeps its vectors in
memory. The others keep them in files if memory is short. Times are those of the second pass over the fragments, since
the first one also takes the memory for momentum and residual.
"""

import argparse
import json
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from msgspec.structs import replace

from benchmarks.harness import available_memory_bytes, current_commit, fingerprint, print_progress, to_json
from benchmarks.workers.process_group import cpu_s
from peers.founding.options import RunOptions
from peers.machine import trainer_memory
from peers.tools.doctor import gateway
from swarm import events
from swarm.charter import files
from swarm.charter.manifest import Charter, Genesis
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.identity.key import Identity
from tests.lab.billion.__main__ import config_of
from tests.lab.billion.watch import Watch
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    digests_by_round,
    run_as_process,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.summary import write_summary

MAX_PREDICTION_ERROR = 0.2
LOOP_BAR_NS = 3.0
_LIMIT_S = 1800.0
_TIMED_ROUNDS = 3
_WITHOUT_A_MODEL = """
from peers.cli import main
from peers.machine import trainer_memory
trainer_memory.float32_peak = lambda *_, **__: trainer_memory.PeakMemory(0, 0)
main()
"""
"""Starts a peer that reserves no memory for its trainer's model, since the stand-in trainer has none."""


def found_run(folder: Path, parameters: float, keys: list[Path]) -> Charter:
    """Found a run with these keys as its genesis peers. A bootstrap node would need one more copy of the state."""
    config = folder / "model.json"
    config.write_text(json.dumps(config_of(parameters)))
    plan = "--tflops", gateway.TFLOPS, "--link-mbit", 10_000, "--peers", len(keys), "--round-seconds", 30
    result = run_as_process(
        "found", folder / "run", "--name=nodes", "--open", "--config", config, *plan, limit_s=_LIMIT_S
    )
    assert result.returncode == 0, result.stderr
    for key in keys:
        Identity.generate().save(key)
    path = folder / "run/charter.toml"
    genesis = Genesis(peers=tuple(Identity.load(key).peer_id for key in keys))
    charter = replace(files.read(path).charter, genesis=genesis)
    signed = sign_charter(SignedCharter(charter=charter), Identity.load(folder / "run-founder.key"))
    path.write_text(files.encode_toml(signed))
    return charter


def _read_cpu_s(peer: Peer) -> tuple[float, float]:
    """The CPU seconds of a peer's node, and of its event loop's thread."""
    pid = peer.child("swarm.node")
    return cpu_s([pid]), int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


def measure(folder: Path, parameters: float, count: int) -> dict[str, Any]:
    """Run `count` peers for some rounds, and return their memory and CPU time beside `doctor`'s prediction."""
    keys = [folder / f"{number}.key" for number in range(count)]
    charter = found_run(folder, parameters, keys)
    fragments = charter.training.fragments
    trials = [gateway.measure_slowness()]
    needs = gateway.compute_needs(charter, RunOptions(peers=count), 2, trials[0])
    print_progress(f"founded; predicted: {needs}")
    in_memory = count if count * needs.memory_bytes < 0.8 * available_memory_bytes() else 1
    argv = "--listen", LOOPBACK, "--anyway", *STAND_IN_TRAINER, "--data", write_labelled_text(folder / "text", "text")
    peers = list[Peer]()
    watches = list[Watch]()
    clocks = list[list[tuple[float, float]]]()
    with ExitStack() as stack:
        plain = "--charter", folder / "run/charter.toml", "--plain", "--json", "--listen", LOOPBACK
        server = Peer(folder / "server", *plain, subcommand="bootstrap")
        stack.callback(server.kill)
        invite = wait_for_bootstrap(server)["invite"]
        for number, key in enumerate(keys):
            own = invite, "--identity", key, *(["--memory-gb", 0.5] if number >= in_memory else [])
            peers.append(Peer(folder / str(number), *argv, *own, command=(sys.executable, "-c", _WITHOUT_A_MODEL)))
            stack.callback(peers[-1].kill)
            watches.append(Watch(peers[-1].pid, "rounds"))
            stack.callback(watches[-1].end)
            peers[-1].wait_for(events.NodeStarted, limit_s=_LIMIT_S)

        def whole_rounds() -> list[events.RoundCommitted]:
            assert all(peer.is_running for peer in peers), [peer.stderr for peer in peers]
            return [event for event in peers[0].events_of(events.RoundCommitted) if len(event.trained) == count]

        while len(clocks) < fragments + _TIMED_ROUNDS:
            wait_for("a round of all peers", lambda: len(whole_rounds()) > len(clocks), _LIMIT_S)
            clocks.append([*map(_read_cpu_s, peers)])
            trials.append(gateway.measure_slowness())  # a shared machine's speed changes within seconds
            print_progress(f"{time.strftime('%X')} round {peers[0].round}: CPU seconds of node and loop {clocks[-1]}")
        rounds = whole_rounds()
    assert all(len(round_digests) == 1 for round_digests in digests_by_round(*peers).values())
    slowness = median(trials)
    needs = gateway.compute_needs(charter, RunOptions(peers=count), 2, slowness)
    fragment_parameters = charter.model.parameters / fragments
    beside_bytes = trainer_memory.gateway_peak(charter).host_bytes

    def figures_of_peer(number: int) -> dict[str, Any]:
        timed = [*pairwise(clock[number] for clock in clocks[fragments - 1 :])]
        node_s, loop_s = (median(after[which] - before[which] for before, after in timed) for which in (0, 1))
        predicted_bytes = needs.memory_bytes if number < in_memory else needs.in_files_memory_bytes
        return {
            "vectors_in": "memory" if number < in_memory else "files",
            "peak_bytes": watches[number].used.peak_bytes,
            "predicted_bytes": predicted_bytes - beside_bytes,
            "round_cpu_s": node_s,
            "predicted_cpu_s": needs.round_cpu_s if number < in_memory else needs.in_files_round_cpu_s,
            "node_ns_per_parameter": 1e9 * node_s / fragment_parameters,
            "loop_ns_per_parameter": 1e9 * loop_s / fragment_parameters,
            "ledger_lines": len(peers[number].ledger()),
            "events": len(peers[number].events_of(events.Event)),
        }

    return {
        "parameters": charter.model.parameters,
        "fragments": fragments,
        "chunk_elements": charter.reduce.chunk_elements,
        "codec": charter.reduce.codec,
        "slowness": slowness,
        "trials_of_slowness": trials,
        "rounds": [{"round": event.round, "attempt": event.attempt, "seconds": event.seconds} for event in rounds],
        "peers": [*map(figures_of_peer, range(count))],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=float, default=2e9, help="2e9 need 23 GB of memory and 60 GB of disk")
    parser.add_argument("--peers", type=int, default=2)
    parser.add_argument("--out", type=Path, help="the result file")
    options = parser.parse_args()
    machine = fingerprint()
    current_commit()  # the code may change meanwhile
    with tempfile.TemporaryDirectory(prefix="tapestry-nodes-") as name:
        figures = measure(Path(name), options.parameters, options.peers)
    command = f"python -m tests.lab.cluster.nodes --parameters {options.parameters:g} --peers {options.peers}"
    write_summary(options.out, machine, command, figures)
    print(to_json(figures))
    first = figures["peers"][0]
    ratios = first["peak_bytes"] / first["predicted_bytes"], first["round_cpu_s"] / first["predicted_cpu_s"]
    sys.exit(
        any(abs(ratio - 1) > MAX_PREDICTION_ERROR for ratio in ratios) or first["loop_ns_per_parameter"] > LOOP_BAR_NS
    )


if __name__ == "__main__":
    main()
