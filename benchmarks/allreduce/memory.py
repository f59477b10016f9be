"""Measures how an engine's memory grows with the model: bytes per parameter, of one peer with all its processes.

    (peak with the vector asked for - peak with a vector of `IDLE_ELEMENTS`) / parameters

Both peaks are taken the same way: anonymous and shared memory of the peer's process group (RssAnon and RssShmem of
/proc/PID/status; a shared page counts once), read every 50 ms during whole rounds, the largest of all peers. The kernel
keeps no peak of these two. The second peak is that of an idle peer: interpreter, libraries, libp2p daemon.

The input vector counts, and so does a base that node and trainer share. A model and its inner optimizer do not: they
are the trainer's.
"""

from collections.abc import Sequence
from dataclasses import replace

from benchmarks.allreduce.rounds import Plan
from benchmarks.harness import Say
from benchmarks.workers import process_group
from benchmarks.workers.control import Peer, ask, started
from benchmarks.workers.process import Command

IDLE_ELEMENTS = 1_000
_ROUNDS = 8
"""Rounds for each fragment. In one of them the state is written to the disk."""


def bytes_per_parameter(plan: Plan, say: Say) -> float:
    """Measures an engine twice, idle and with the plan's vector.

    Raises:
        BenchError: a worker died, failed or kept silent.
    """
    say(f"{plan.module}: memory of {plan.peers} idle peers")
    idle_bytes = _peak_bytes(replace(plan, elements=IDLE_ELEMENTS, fragments=1))
    say(f"{plan.module}: memory with {plan.elements:,} parameters")
    return (_peak_bytes(plan) - idle_bytes) / plan.elements


def _peak_bytes(plan: Plan) -> int:
    with started(
        module=plan.module,
        codec=plan.codec,
        world=plan.peers,
        elements=plan.elements,
        threads=plan.threads,
        fragments=plan.fragments,
    ) as peers:
        ask(peers, Command("prepare"), plan.prepare_timeout_s)
        peaks = [_peak_of_round(plan, peers, index) for index in range(1, _ROUNDS * plan.fragments + 1)]
        ask(peers, Command("close"), plan.close_timeout_s)
    return max(peaks)


def _peak_of_round(plan: Plan, peers: Sequence[Peer], index: int) -> int:
    ask(peers, Command("fill", index), plan.round_timeout_s)
    members = [process_group.members(peer.group) for peer in peers]
    peak_bytes = 0

    def watch() -> None:
        nonlocal peak_bytes
        peak_bytes = max(peak_bytes, *map(process_group.memory_bytes, members))

    ask(peers, Command("go"), plan.round_timeout_s, watch)
    return peak_bytes
