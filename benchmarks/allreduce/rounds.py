"""Measures all-reduce engines from outside. Each engine has one worker process per peer, and all start a round at once.

An *engine* is a system that averages vectors, such as Tapestry or hivemind. All are measured in the same way:

- `form_s` and `data_s` are the engine's own two phases, and `round_s` is their sum. Each is that of the slowest peer,
  because a round ends when the last peer has finished.
- `commit_s` is the time from then until the last peer can take the next vector. It covers the votes, the outer step
  and the residual, and is 0 for engines that only average.
- `cpu_s_per_peer` is the mean CPU time of a worker's whole process group, including its libp2p daemon, with a
  resolution of 10 ms. It includes the votes, but not the outer step and the digest of the new state, which the engine
  reports as `commit_cpu_s_per_peer`.
- `wire_bytes_per_peer` is the mean number of bytes that a process group's sockets handed to TCP, including encryption,
  framing and retransmissions. UDP and Unix sockets are not counted. An engine must report the bytes of sockets that it
  closes during the round, as ours does.
- `rss_extra_bytes` is the largest growth of a process group's private and shared memory since `prepare`, sampled every
  50 ms. It excludes the interpreter, the libraries and the input vector, but includes every other buffer, even one that
  the engine has kept from an earlier round.

Two warm-up rounds are discarded. A round is incomplete, and does not count, if some peer averaged with fewer than all
peers, or if the result is not the mean.

Two further figures subtract those of an idle peer, which runs separately with a vector of only 1,000 elements:

    memory per parameter   = (peak with the full vector - peak of an idle peer) / parameters
    CPU time per parameter = (CPU time of a round with the full vector - that of an idle peer) / parameters

A peak is the largest sum of anonymous and shared memory in any peer's process group. It is sampled every 50 ms, because
the kernel records no peak of that sum. The input vector counts, and so does a base that the node and the trainer share.
The model and its inner optimizer do not, since they belong to the trainer.

The CPU time is that of the whole node's process, as the median over rounds of the mean over peers. The idle peer's time
is the protocol's fixed cost, which is negligible beside the two billion parameters in one round of a large model.

This works only on Linux, because it reads /proc and netlink.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from statistics import mean

from benchmarks.harness import ProgressLog, Rounds, RunRound, Sample, take_turns
from benchmarks.workers import process_group
from benchmarks.workers.control import PROGRESS, Workers, start_workers
from benchmarks.workers.interface import Plan, RoundFigures

WARM_UP_ROUNDS = 2
_IDLE_ELEMENTS = 1_000
_IDLE_ROUNDS = 3
_MEMORY_ROUNDS = 8
"""The rounds over which memory is measured, for each fragment. In one of them the state is written to the disk."""


def measure_in_turns(plans: Mapping[str, Plan], rounds: int, notify: ProgressLog) -> dict[str, Rounds]:
    """Start the engines of all named plans, and let them take turns for `rounds` rounds each. Raises BenchError."""
    with ExitStack() as stack:
        engines: list[Workers] = []
        round_runners: dict[str, RunRound] = {}
        for name, plan in plans.items():
            notify(f"{name}: starting {len(plan.sites)} peers")
            workers = stack.enter_context(start_workers(plan))
            engines.append(workers)
            resting_bytes = [process_group.memory_bytes(pids) for pids in workers.pids()]
            round_runners[name] = partial(measure_round, workers, resting_bytes)
        results = take_turns(round_runners, PROGRESS, rounds=rounds, warm_up=WARM_UP_ROUNDS, notify=notify)
        for workers in engines:
            workers.ask("close")
    return results


def measure(plan: Plan, rounds: int, notify: ProgressLog) -> tuple[list[Sample], int]:
    """Return the samples of `rounds` rounds of one engine, and the number of incomplete ones. Raises BenchError."""
    result = measure_in_turns({plan.worker: plan}, rounds, notify)[plan.worker]
    return result.samples, result.incomplete


def measure_round(workers: Workers, resting_bytes: Sequence[int], index: int) -> Sample | None:
    """Run and measure one round. Return None if it was incomplete."""
    workers.ask("fill", index)
    peak_bytes = list(resting_bytes)
    pids_before = workers.pids()
    cpu_before_s = sum(map(process_group.cpu_s, pids_before))
    sent_before = process_group.tcp_bytes_sent()

    figures: list[RoundFigures] = workers.ask("go", index, partial(_update_peaks, peak_bytes, pids_before))

    sent_after = process_group.tcp_bytes_sent()
    pids_after = workers.pids()
    cpu_s = sum(map(process_group.cpu_s, pids_after)) - cpu_before_s
    open_socket_bytes = 0
    for pids in pids_after:
        for inode in process_group.socket_inodes(pids):
            open_socket_bytes += sent_after.get(inode, 0) - sent_before.get(inode, 0)

    phases = workers.check_round(index, figures)
    if phases is None:
        return None
    commit_cpu_s = sum(peer.commit_cpu_s for peer in figures) / len(figures)
    closed_socket_bytes = sum(peer.closed_bytes for peer in figures)
    extra_bytes = max(peak - resting for peak, resting in zip(peak_bytes, resting_bytes, strict=True))
    return {
        **phases,
        "cpu_s_per_peer": cpu_s / len(figures) - commit_cpu_s,
        "commit_cpu_s_per_peer": commit_cpu_s,
        "node_cpu_s": mean(peer.node_cpu_s for peer in figures),
        "loop_cpu_s": mean(peer.loop_cpu_s for peer in figures),
        "wire_bytes_per_peer": (open_socket_bytes + closed_socket_bytes) / len(figures),
        "peak_bytes": max(peak_bytes),
        "rss_extra_bytes": extra_bytes,
        "rss_beyond_bytes": extra_bytes - max(peer.algorithm_bytes for peer in figures),
    }


def measure_idle(plan: Plan) -> list[Sample]:
    """Return a few rounds of the plan's engine with a tiny vector, which show its fixed costs. Raises BenchError."""
    idle_plan = replace(plan, elements=_IDLE_ELEMENTS, fragments=1)
    samples, _ = measure(idle_plan, _IDLE_ROUNDS, lambda _: None)
    return samples


def measure_peak_bytes(plan: Plan) -> int:
    """Return the most memory that any peer uses in a few rounds, which are not timed and may have fragments."""
    peak_bytes = [0] * len(plan.sites)
    with start_workers(plan) as workers:
        for index in range(1, _MEMORY_ROUNDS * plan.fragments + 1):
            workers.ask("fill", index)
            workers.ask("go", index, partial(_update_peaks, peak_bytes, workers.pids()))
        workers.ask("close")
    return max(peak_bytes)


def _update_peaks(peak_bytes: list[int], pids_by_rank: Sequence[Sequence[int]]) -> None:
    """Sample each peer's memory, and raise its entry in `peak_bytes` if it now uses more."""
    for rank, pids in enumerate(pids_by_rank):
        peak_bytes[rank] = max(peak_bytes[rank], process_group.memory_bytes(pids))
