"""Measures one engine from outside: N worker processes that all begin a round at once.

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
or if the result is not the mean. Every wait has a limit. A worker that dies ends the bench with a one-line cause. No
process outlives the bench.

Linux only (/proc, netlink). `workers.py` runs the processes, `report.py` makes the table.
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from benchmarks.harness import BenchError, Say
from benchmarks.workers import process_group
from benchmarks.workers.control import Peer, ask, started
from benchmarks.workers.interface import RoundFigures
from benchmarks.workers.process import Checked, Command

Sample = TypeVar("Sample")

WARM_UP_ROUNDS = 2


def most_rms_error(codec: str) -> float:
    """Largest relative error of a mean. int2 comes to 0.6 with its residuals; a vector that was not averaged, to 1."""
    return 0.8 if codec == "int2" else 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One engine, one size."""

    module: str
    """Import path of a module with `make_worker() -> Worker`."""
    codec: str
    peers: int
    elements: int
    rounds: int
    fragments: int = 1
    """For the memory measurement only. Seconds and bytes are always those of whole vectors."""
    prepare_timeout_s: float = 120.0
    round_timeout_s: float = 300.0
    close_timeout_s: float = 15.0

    @property
    def threads(self) -> int:
        """Torch threads per peer: the cores are shared out evenly, the same for every engine."""
        return max(1, (os.cpu_count() or 1) // self.peers)


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundSample:
    """One counted round, already reduced over peers; the module's docstring defines each field."""

    form_s: float
    data_s: float
    round_s: float
    commit_s: float
    cpu_s_per_peer: float
    commit_cpu_s_per_peer: float
    wire_bytes_per_peer: float
    rss_extra_bytes: int
    rss_beyond_bytes: int
    rms_error: float


@dataclass(frozen=True, slots=True)
class Measured:
    """The rounds of one engine."""

    samples: tuple[RoundSample, ...]
    incomplete_rounds: int


def measure(plan: Plan, say: Say) -> Measured:
    """Runs the warm-up rounds, then as many as it takes to count `plan.rounds`.

    Raises:
        BenchError: a worker died, failed or kept silent, or more rounds were incomplete than asked for.
    """
    with started(
        module=plan.module, codec=plan.codec, world=plan.peers, elements=plan.elements, threads=plan.threads
    ) as peers:
        say(f"{plan.module}: {plan.peers} peers, preparing")
        ask(peers, Command("prepare"), plan.prepare_timeout_s)
        resting_bytes = [process_group.memory_bytes(process_group.members(peer.group)) for peer in peers]
        samples, incomplete = counted(
            plan.module, lambda index: _round(plan, peers, index, resting_bytes), _in_words, rounds=plan.rounds, say=say
        )
        ask(peers, Command("close"), plan.close_timeout_s)
        return Measured(samples, incomplete)


def counted(
    name: str,
    play: Callable[[int], Sample | None],
    in_words: Callable[[Sample], str],
    *,
    rounds: int,
    say: Say,
    warm_up: int = WARM_UP_ROUNDS,
) -> tuple[tuple[Sample, ...], int]:
    """Plays rounds from 1 on, until `rounds` after the warm-up are complete. Also counts the incomplete ones."""
    samples: list[Sample] = []
    for index in range(1, warm_up + 2 * rounds + 1):
        taken, title = play(index), "warm-up" if index <= warm_up else f"round {len(samples) + 1}/{rounds}"
        say(f"{name}: {title}: {'incomplete, not every peer was averaged' if taken is None else in_words(taken)}")
        if taken is not None and index > warm_up:
            samples.append(taken)
        incomplete = index - warm_up - len(samples)
        if len(samples) == rounds:
            return tuple(samples), incomplete
        if incomplete > rounds:
            break
    raise BenchError(f"{name}: only {len(samples)} of {len(samples) + rounds + 1} rounds were complete")


def _round(plan: Plan, peers: Sequence[Peer], index: int, resting_bytes: Sequence[int]) -> RoundSample | None:
    """One round; None when it was incomplete."""
    ask(peers, Command("fill", index), plan.round_timeout_s)
    members_before = [process_group.members(peer.group) for peer in peers]
    peak_bytes = list(resting_bytes)

    def watch_memory() -> None:
        for rank, pids in enumerate(members_before):
            peak_bytes[rank] = max(peak_bytes[rank], process_group.memory_bytes(pids))

    cpu_before_s = [process_group.cpu_s(pids) for pids in members_before]
    sent_before = process_group.tcp_bytes_sent()
    replies = ask(peers, Command("go"), plan.round_timeout_s, watch_memory)
    sent_after = process_group.tcp_bytes_sent()
    members_after = [process_group.members(peer.group) for peer in peers]
    cpu_after_s = [process_group.cpu_s(pids) for pids in members_after]
    wire_bytes = sum(
        sent_after.get(inode, 0) - sent_before.get(inode, 0)
        for pids in members_after
        for inode in process_group.socket_inodes(pids)
    )
    figures = [reply for reply in replies if isinstance(reply, RoundFigures)]
    checks = ask(peers, Command("check", index), plan.round_timeout_s)
    rms_error = max(reply.rms_error for reply in checks if isinstance(reply, Checked))
    if min(one.group_size for one in figures) < plan.peers or not rms_error < most_rms_error(plan.codec):
        return None
    commit_cpu_s = sum(one.commit_cpu_s for one in figures) / plan.peers
    extra_bytes = max(peak - rest for peak, rest in zip(peak_bytes, resting_bytes, strict=True))
    return RoundSample(
        form_s=max(one.form_s for one in figures),
        data_s=max(one.data_s for one in figures),
        round_s=max(one.form_s + one.data_s for one in figures),
        commit_s=max(one.commit_s for one in figures),
        cpu_s_per_peer=(sum(cpu_after_s) - sum(cpu_before_s)) / plan.peers - commit_cpu_s,
        commit_cpu_s_per_peer=commit_cpu_s,
        wire_bytes_per_peer=(wire_bytes + sum(one.closed_bytes for one in figures)) / plan.peers,
        rss_extra_bytes=extra_bytes,
        rss_beyond_bytes=extra_bytes - max(one.named_bytes for one in figures),
        rms_error=rms_error,
    )


def _in_words(taken: RoundSample) -> str:
    return (
        f"{taken.form_s:.2f} + {taken.data_s:.2f} + {taken.commit_s:.2f} s, {taken.cpu_s_per_peer:.2f} CPU s per peer"
    )
