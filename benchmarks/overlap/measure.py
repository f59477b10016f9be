"""Measures each row of `tapestry bench overlap`, with real peers and stand-in trainers on a shaped network.

The benchmark asks how much of its time a trainer computes while rounds run alongside its steps. A *row* is one size of
model and link (`rows.py`). The peers run the real protocol on links with emulated rates and delays, and their trainers'
steps only sleep. The benchmark only observes their commits. After a warm-up, it computes these means over peers and
rounds:

- `compute_share`: the share of time that the stand-in trainer was inside a step.
- `steps_per_round`: the steps made in a round. `planned_steps` is the number in the charter.
- `round_s`: the time from a peer's update to its new base.
- `counted_share`: the share of the updates' *parts*, one for each chunk and peer, that the committed rounds included.
- `cpu_wait_share`: the share of time in which the trainer had an update or a base to copy, but no processor. A peer
  with a machine of its own would compute for most of that time too.
- `cpu_share`: the share of this machine's processor time that the peers and the network emulation used.
- `busy_share`: the same for all programs. If it is well above `cpu_share`, others were running and lowered the figures.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean

import msgspec
from rich.table import Table

from benchmarks import report
from benchmarks.harness import Machine, ProgressLog, available_memory_bytes, fingerprint
from benchmarks.overlap.rows import PARAMETERS, ROWS, Row, ScaledRun
from benchmarks.wan import machine_load
from benchmarks.wan.lab import start_lab_with_workers
from benchmarks.wan.topology import Host, Topology
from benchmarks.workers.interface import CommitFigures, Plan, Site
from swarm.clock import process_s
from swarm.errors import UsageError

PEERS = 4
_WORKER = "benchmarks.overlap.worker:OverlapWorker"
_PEER_BYTES = 40 * PARAMETERS + 500_000_000
"""The memory of one peer: its vectors, and what an idle peer needs."""
_MIN_TIMEOUT_S = 180.0
_TIMEOUT_FACTOR = 10
"""The benchmark gives up if a round takes this many times as long as its inner steps."""
_PROGRESS = (
    "computing {0.compute_share:.1%} of the time, {0.round_s:.1f} s from update to base, "
    "{0.cpu_wait_share:.1%} waiting for a CPU"
)
_ENOUGH_STEPS_SHARE = 0.9
"""This share of the target steps suffices, since rounds do not end at an exact step."""


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one row. The module's docstring defines each."""

    round_s: float
    compute_share: float
    steps_per_round: float
    planned_steps: int
    counted_share: float
    cpu_wait_share: float
    cpu_share: float
    busy_share: float


class FullSize(msgspec.Struct, frozen=True, kw_only=True):
    """The full-size run that a result stands for."""

    parameters: int
    link_mbit_s: float
    inner_s: float


class Result(Measured, frozen=True, kw_only=True):
    """The figures of one row, as measured on the scaled-down run."""

    name: str
    peers: int
    parameters: int
    link_mbit_s: float
    inner_s: float
    """The time that the planned inner steps of a round take."""
    full_size: FullSize


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    results: tuple[Result, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """A snapshot of all counters, taken when every peer has committed a round."""

    commits: Sequence[CommitFigures]
    cpu_s: float
    """The processor time that the peers and the network emulation have used so far."""
    machine: machine_load.Reading

    def steps(self, scaled_run: ScaledRun) -> int:
        """Return the number of inner steps that the slowest peer has made so far."""
        return round(min(figures.computed_s for figures in self.commits) / scaled_run.step_s)


def run(notify: ProgressLog) -> Document:
    """Measure all rows.

    Raises:
        UsageError: The machine has too little memory.
        BenchError: The network cannot be built here, or an engine failed.
    """
    needed_bytes = PEERS * _PEER_BYTES
    available_bytes = available_memory_bytes()
    if needed_bytes > available_bytes:
        raise UsageError(
            f"{PEERS} peers with {PARAMETERS:,} parameters need about {needed_bytes / 1e9:.0f} GB of memory, and "
            f"{available_bytes / 1e9:.1f} GB are free"
        )
    results = (result(row, measure(row.name, row.scaled_run(), phases=row.phases, notify=notify)) for row in ROWS)
    return Document(machine=fingerprint(), results=tuple(results))


def result(row: Row, measured: Measured) -> Result:
    """Combine a row's settings with its figures."""
    scaled_run = row.scaled_run()
    return Result(
        name=row.name,
        peers=PEERS,
        parameters=scaled_run.parameters,
        link_mbit_s=scaled_run.link_bps / 1e6,
        inner_s=measured.planned_steps * scaled_run.step_s,
        **msgspec.structs.asdict(measured),
        full_size=FullSize(
            parameters=row.parameters, link_mbit_s=row.link_mbit_s, inner_s=row.inner_steps * row.step_s
        ),
    )


def measure(name: str, scaled_run: ScaledRun, *, phases: int, notify: ProgressLog, count: int = PEERS) -> Measured:
    """Build the network, run `count` engines in it for `phases` times their inner steps, and tear it all down.

    Raises:
        BenchError: The network cannot be built here, or a worker failed.
    """
    topology = Topology(hosts=(Host(rate_bps=scaled_run.link_bps),) * count, round_trip_s=scaled_run.round_trip_s)
    timeout_s = max(_MIN_TIMEOUT_S, _TIMEOUT_FACTOR * scaled_run.inner_steps * scaled_run.step_s)
    notify(f"{name}: {count} peers, preparing")
    plan = Plan(worker=_WORKER, sites=(Site(scaled_run=scaled_run),) * count, codec="", elements=1, timeout_s=timeout_s)
    with start_lab_with_workers(topology, plan) as (lab, workers):

        def next_commit() -> Moment:
            commits = workers.ask("go")
            return Moment(commits=commits, cpu_s=lab.cpu_s() + workers.cpu_s(), machine=machine_load.read(process_s()))

        start = next_commit()
        while start.steps(scaled_run) < scaled_run.inner_steps:
            start = next_commit()
        notify(f"{name}: warm")

        moments = [start]
        target_steps = phases * scaled_run.inner_steps
        steps = 0
        while steps < _ENOUGH_STEPS_SHARE * target_steps:
            moments.append(next_commit())
            steps = moments[-1].steps(scaled_run) - start.steps(scaled_run)
            last_round = figures_between(moments[-2:], scaled_run)
            notify(f"{name}: {steps} of {target_steps} steps: {_PROGRESS.format(last_round)}")
        workers.ask("close")
    return figures_between(moments, scaled_run)


def figures_between(moments: Sequence[Moment], scaled_run: ScaledRun) -> Measured:
    """Compute the figures for the time from the first to the last of these moments."""
    began = moments[0]
    ended = moments[-1]
    spans = list(zip(began.commits, ended.commits, strict=True))
    commits = [figures for moment in moments[1:] for figures in moment.commits]
    available_cpu_s = (ended.machine.at_s - began.machine.at_s) * (os.cpu_count() or 1)
    return Measured(
        round_s=mean(commit.round_s for commit in commits),
        compute_share=mean((last.computed_s - first.computed_s) / (last.at_s - first.at_s) for first, last in spans),
        cpu_wait_share=mean((last.waited_s - first.waited_s) / (last.at_s - first.at_s) for first, last in spans),
        steps_per_round=mean(
            (last.computed_s - first.computed_s) / scaled_run.step_s / (last.round - first.round)
            for first, last in spans
        ),
        planned_steps=ended.commits[0].planned_steps,
        counted_share=sum(commit.counted_parts for commit in commits) / sum(commit.parts for commit in commits),
        cpu_share=(ended.cpu_s - began.cpu_s) / available_cpu_s,
        busy_share=machine_load.busy_share(
            (began.machine, ended.machine), begin_s=began.machine.at_s, end_s=ended.machine.at_s
        ),
    )


def table(results: Sequence[Result]) -> Table:
    """Build a table with one column for each result. It fits 80 characters."""
    rows = (
        ("stands for", *(_describe_run(column.full_size) for column in results)),
        ("played", *(_describe_run(column) for column in results)),
        ("time computing", *(f"{column.compute_share:.1%}" for column in results)),
        ("waiting for a CPU", *(f"{column.cpu_wait_share:.1%}" for column in results)),
        ("inner steps a round", *(f"{column.steps_per_round:.1f} of {column.planned_steps}" for column in results)),
        ("parts counted", *(f"{column.counted_share:.1%}" for column in results)),
        ("update to new base", *(f"{column.round_s:.1f} s" for column in results)),
        ("CPUs used by the peers", *(f"{column.cpu_share:.0%}" for column in results)),
        ("CPUs in use", *(f"{column.busy_share:.0%}" for column in results)),
    )
    header = ["", *(column.name for column in results)]
    return report.table(header, rows, title=f"{PEERS} peers with stand-in trainers, all times a tenth")


def _describe_run(size: FullSize | Result) -> str:
    return f"{size.parameters / 1e6:,.0f} M, {size.link_mbit_s:,.0f} Mbit/s\n{size.inner_s:.0f} s of steps"
