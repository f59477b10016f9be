"""Measures engines from outside. Each has N worker processes that all begin a round at once.

Measured for each round, in the same way for every engine:

- `form_s`, `data_s`: the engine's own two phases, of the slowest peer; `round_s`: their sum, of the slowest peer (a
  round ends when the last peer ends).
- `commit_s`: from then until the engine can take the next vector (votes, certificate, outer step, residual), of the
  slowest peer; 0 for engines that only average.
- `cpu_s_per_peer`: user and system seconds of a worker's whole process group (helper processes and libp2p daemon
  included) from the start signal until the last peer has ended; mean over peers. Resolution: a clock tick, 10 ms.
  Votes and certificates are included. The outer step and the digest of its state are not: the engine itself counts
  them, as `commit_cpu_s_per_peer`.
- `wire_bytes_per_peer`: bytes that the process group's sockets handed to TCP in that time; mean over peers.
  Encryption, framing and retransmissions are included. Traffic inside a peer is not, if it runs over Unix sockets
  (libp2p's does). An engine has to report the bytes of sockets that it closes in the round (ours does). UDP is not
  seen.
- `rss_extra_bytes`: growth of the process group's private and shared memory (no library files) since `prepare`;
  largest peer, sampled every 50 ms. Interpreter, libraries and the filled input vector are not in it. Every further
  buffer is, even if the engine has kept it from an earlier round.

Two warm-up rounds are run and dropped. A round is incomplete, and not counted, if a peer averaged with fewer than all,
or if the result is not the mean.

Memory is measured in runs of its own, as bytes per parameter of one peer with all its processes:

    (peak with the vector asked for - peak with a vector of 1,000 elements) / parameters

Both peaks are taken the same way: anonymous and shared memory of the peer's process group (RssAnon and RssShmem of
/proc/PID/status; a shared page counts once), read every 50 ms during whole rounds, the largest of all peers. The kernel
keeps no peak of these two. The second peak is that of an idle peer: interpreter, libraries, libp2p daemon.

The input vector counts, and so does a base that node and trainer share. A model and its inner optimizer do not: they
are the trainer's.

So is a whole node's time for a parameter, with guards, ledger and disk, and with the chunks of a 70 B model:

    (CPU time of a round with the vector asked for - that with 1,000 elements) / parameters

It is the median over rounds of the mean over peers, for all threads of the node and for its event loop's alone. The
second term is the protocol's fixed cost, which is nothing beside the two billion parameters of a large model's round.

Linux only (/proc, netlink).
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from statistics import mean, median

from benchmarks.harness import ProgressLog, Rounds, RunRound, Sample, take_turns
from benchmarks.workers import process_group
from benchmarks.workers.control import PROGRESS, Workers, start_workers
from benchmarks.workers.interface import Plan, RoundFigures
from peers.founding.clusters import MAX_CHUNK_ELEMENTS

WARM_UP_ROUNDS = 2
_IDLE_ELEMENTS = 1_000
_MEMORY_ROUNDS = 8
"""For each fragment. In one of them the state is written to the disk."""


def measure_in_turns(plans: Mapping[str, Plan], rounds: int, say: ProgressLog) -> dict[str, Rounds]:
    """Start the engines of all named plans, and let them play so many rounds in turn. Raises BenchError."""
    with ExitStack() as stack:
        engines: list[Workers] = []
        plays: dict[str, RunRound] = {}
        for name, plan in plans.items():
            say(f"{name}: starting {len(plan.sites)} peers")
            workers = stack.enter_context(start_workers(plan))
            engines.append(workers)
            resting_bytes = [process_group.memory_bytes(pids) for pids in workers.pids()]
            plays[name] = partial(_round, workers, resting_bytes)
        played = take_turns(plays, PROGRESS, rounds=rounds, warm_up=WARM_UP_ROUNDS, say=say)
        for workers in engines:
            workers.ask("close")
    return played


def measure(plan: Plan, rounds: int, say: ProgressLog) -> tuple[list[Sample], int]:
    """Return the samples of so many rounds of one engine, and the number of incomplete ones. Raises BenchError."""
    played = measure_in_turns({plan.worker: plan}, rounds, say)[plan.worker]
    return played.samples, played.incomplete


def _round(workers: Workers, resting_bytes: Sequence[int], index: int) -> Sample | None:
    """One round; None when it was incomplete."""
    workers.ask("fill", index)
    pids_before, peak_bytes = workers.pids(), list(resting_bytes)
    cpu_before_s = sum(map(process_group.cpu_s, pids_before))
    sent_before = process_group.tcp_bytes_sent()
    figures: list[RoundFigures] = workers.ask("go", index, partial(_raise_peaks, peak_bytes, pids_before))
    sent_after = process_group.tcp_bytes_sent()
    pids_after = workers.pids()
    cpu_s = sum(map(process_group.cpu_s, pids_after)) - cpu_before_s
    inodes = (inode for pids in pids_after for inode in process_group.socket_inodes(pids))
    open_bytes = sum(sent_after.get(inode, 0) - sent_before.get(inode, 0) for inode in inodes)
    if (phases := workers.check_round(index, figures)) is None:
        return None
    commit_cpu_s = sum(one.commit_cpu_s for one in figures) / len(figures)
    wire_bytes = (open_bytes + sum(one.closed_bytes for one in figures)) / len(figures)
    extra_bytes = max(peak - rest for peak, rest in zip(peak_bytes, resting_bytes, strict=True))
    return {
        **phases,
        "cpu_s_per_peer": cpu_s / len(figures) - commit_cpu_s,
        "commit_cpu_s_per_peer": commit_cpu_s,
        "node_cpu_s": mean(one.node_cpu_s for one in figures),
        "loop_cpu_s": mean(one.loop_cpu_s for one in figures),
        "wire_bytes_per_peer": wire_bytes,
        "rss_extra_bytes": extra_bytes,
        "rss_beyond_bytes": extra_bytes - max(one.named_bytes for one in figures),
    }


def ns_per_parameter(plan: Plan, rounds: int, say: ProgressLog) -> tuple[float, float]:
    """Measures a node's CPU time twice, idle and with the plan's vector: (all threads, event loop's thread)."""
    idle, _ = measure(replace(plan, elements=_IDLE_ELEMENTS), rounds, say)
    full, _ = measure(replace(plan, chunk_elements=MAX_CHUNK_ELEMENTS), rounds, say)

    def of(field: str) -> float:
        return 1e9 * max(0.0, median(one[field] for one in full) - median(one[field] for one in idle)) / plan.elements

    return of("node_cpu_s"), of("loop_cpu_s")


def bytes_per_parameter(plan: Plan, say: ProgressLog) -> float:
    """Measures an engine's memory twice, idle and with the plan's vector. Raises BenchError."""
    say(f"{plan.worker}: memory of {len(plan.sites)} idle peers")
    idle_bytes = _peak_bytes(replace(plan, elements=_IDLE_ELEMENTS, fragments=1))
    say(f"{plan.worker}: memory with {plan.elements:,} parameters")
    return (_peak_bytes(plan) - idle_bytes) / plan.elements


def _peak_bytes(plan: Plan) -> int:
    peak_bytes = [0] * len(plan.sites)
    with start_workers(plan) as workers:
        for index in range(1, _MEMORY_ROUNDS * plan.fragments + 1):
            workers.ask("fill", index)
            workers.ask("go", index, partial(_raise_peaks, peak_bytes, workers.pids()))
        workers.ask("close")
    return max(peak_bytes)


def _raise_peaks(peak_bytes: list[int], pids: Sequence[Sequence[int]]) -> None:
    """Both have an entry for each peer."""
    peak_bytes[:] = map(max, peak_bytes, map(process_group.memory_bytes, pids))
