"""Plays each row: a lab, a peer on each of its hosts, inner steps to warm up, then the counted ones.

The engines run by themselves, and the bench only hears of their commits. Figures are means over peers and rounds, taken
from one commit to another:

- `compute_share`: share of the time that the stand-in trainer was inside a step.
- `steps_per_round`: steps made in a round, from the time inside steps; `planned_steps` is the charter's number.
- `round_s`: from a peer's update to its new base.
- `counted_share`: parts that the committed rounds counted, as a share of chunks times peers.
- `cpu_wait_share`: share of the time that the trainer had a hand-over or a new base to work on, and no processor. A
  peer with a machine of its own computes for most of that time, too.
- `cpu_share`: share of this machine's processor time that the peers and the lab took.
- `busy_share`: the same for all programs. Well above `cpu_share`, others were at work, and the figures are too low.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean

import msgspec
from rich.table import Table

from benchmarks import report
from benchmarks.harness import Machine, ProgressLog, available_memory_bytes, fingerprint
from benchmarks.overlap.rows import PARAMETERS, ROWS, Played, Row
from benchmarks.wan import machine_load
from benchmarks.wan.lab import with_workers
from benchmarks.wan.topology import Host, Topology
from benchmarks.workers.interface import CommitFigures, Plan, Site
from swarm.clock import process_s
from swarm.errors import UsageError

PEERS = 4
_WORKER = "benchmarks.overlap.worker:OverlapWorker"
_PEER_BYTES = 40 * PARAMETERS + 500_000_000
"""Its vectors, and an idle peer."""
_ROUND_FLOOR_S, _ROUND_TIMES_STEPS = 180.0, 10
"""How long a round may take before the bench gives up."""
_PROGRESS = (
    "computing {0.compute_share:.1%} of the time, {0.round_s:.1f} s from update to base, "
    "{0.cpu_wait_share:.1%} waiting for a CPU"
)
_NEARLY = 0.9
"""Share of the wanted steps that is enough, since rounds do not end with an exact step."""


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The module's docstring defines each field."""

    round_s: float
    compute_share: float
    steps_per_round: float
    planned_steps: int
    """Inner steps of a round, by the charter."""
    counted_share: float
    cpu_wait_share: float
    cpu_share: float
    busy_share: float


class FullSize(msgspec.Struct, frozen=True, kw_only=True):
    """The run that a result stands for."""

    parameters: int
    link_mbit_s: float
    inner_s: float


class Result(Measured, frozen=True, kw_only=True):
    """One row as it was played; nothing is calculated back to full size."""

    name: str
    peers: int
    parameters: int
    link_mbit_s: float
    inner_s: float
    """Seconds that the planned inner steps of a round take."""
    full_size: FullSize


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    results: tuple[Result, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """The figures when a round is committed and every peer has seen it."""

    commits: Sequence[CommitFigures]
    cpu_s: float
    """Processor seconds of the peers and the lab, since they began."""
    machine: machine_load.Reading

    def steps(self, played: Played) -> int:
        """Inner steps that every peer has made since it began."""
        return round(min(figures.computed_s for figures in self.commits) / played.step_s)


def run(say: ProgressLog) -> Document:
    """Measures each row.

    Raises:
        UsageError: the machine has not the memory.
        BenchError: no network can be built here, or an engine failed.
    """
    needed_bytes, available_bytes = PEERS * _PEER_BYTES, available_memory_bytes()
    if needed_bytes > available_bytes:
        raise UsageError(
            f"{PEERS} peers with {PARAMETERS:,} parameters need about {needed_bytes / 1e9:.0f} GB of memory, and "
            f"{available_bytes / 1e9:.1f} GB are free"
        )
    results = (result(row, measure(row.name, row.played(), phases=row.phases, say=say)) for row in ROWS)
    return Document(machine=fingerprint(), results=tuple(results))


def result(row: Row, measured: Measured) -> Result:
    """A row with its figures."""
    played = row.played()
    return Result(
        name=row.name,
        peers=PEERS,
        parameters=played.parameters,
        link_mbit_s=played.link_bps / 1e6,
        inner_s=measured.planned_steps * played.step_s,
        **msgspec.structs.asdict(measured),
        full_size=FullSize(
            parameters=row.parameters, link_mbit_s=row.link_mbit_s, inner_s=row.inner_steps * row.step_s
        ),
    )


def measure(name: str, played: Played, *, phases: int, say: ProgressLog, count: int = PEERS) -> Measured:
    """Builds the network, runs `count` engines in it, and leaves nothing behind.

    Raises:
        BenchError: no network can be built here, or a worker failed.
    """
    topology = Topology(hosts=(Host(rate_bps=played.link_bps),) * count, round_trip_s=played.round_trip_s)
    limit_s = max(_ROUND_FLOOR_S, _ROUND_TIMES_STEPS * played.inner_steps * played.step_s)
    say(f"{name}: {count} peers, preparing")
    plan = Plan(worker=_WORKER, sites=(Site(played=played),) * count, codec="", elements=1, timeout_s=limit_s)
    with with_workers(topology, plan) as (lab, workers):

        def next_commit() -> Moment:
            commits = workers.ask("go")
            return Moment(commits=commits, cpu_s=lab.cpu_s() + workers.cpu_s(), machine=machine_load.read(process_s()))

        moments = [next_commit()]
        while moments[0].steps(played) < played.inner_steps:
            moments = [next_commit()]
        say(f"{name}: warm")
        wanted, made = phases * played.inner_steps, 0
        while made < _NEARLY * wanted:
            moments.append(next_commit())
            made = moments[-1].steps(played) - moments[0].steps(played)
            say(f"{name}: {made} of {wanted} steps: {_PROGRESS.format(between(moments[-2:], played))}")
        workers.ask("close")
    return between(moments, played)


def between(moments: Sequence[Moment], played: Played) -> Measured:
    """Figures from the first to the last of these moments."""
    began, ended = moments[0], moments[-1]
    spans = list(zip(began.commits, ended.commits, strict=True))
    counted = [figures for moment in moments[1:] for figures in moment.commits]
    cpus_s = (ended.machine.at_s - began.machine.at_s) * (os.cpu_count() or 1)
    return Measured(
        round_s=mean(figures.round_s for figures in counted),
        compute_share=mean((last.computed_s - first.computed_s) / (last.at_s - first.at_s) for first, last in spans),
        cpu_wait_share=mean((last.waited_s - first.waited_s) / (last.at_s - first.at_s) for first, last in spans),
        steps_per_round=mean(
            (last.computed_s - first.computed_s) / played.step_s / (last.round - first.round) for first, last in spans
        ),
        planned_steps=ended.commits[0].planned_steps,
        counted_share=sum(one.counted_parts for one in counted) / sum(one.parts for one in counted),
        cpu_share=(ended.cpu_s - began.cpu_s) / cpus_s,
        busy_share=machine_load.busy_share(
            (began.machine, ended.machine), begin_s=began.machine.at_s, end_s=ended.machine.at_s
        ),
    )


def table(results: Sequence[Result]) -> Table:
    """One column per row of the bench. Fits 80 characters."""
    rows = (
        ("stands for", *(_run(one.full_size) for one in results)),
        ("played", *(_run(one) for one in results)),
        ("time computing", *(f"{one.compute_share:.1%}" for one in results)),
        ("waiting for a CPU", *(f"{one.cpu_wait_share:.1%}" for one in results)),
        ("inner steps a round", *(f"{one.steps_per_round:.1f} of {one.planned_steps}" for one in results)),
        ("parts counted", *(f"{one.counted_share:.1%}" for one in results)),
        ("update to new base", *(f"{one.round_s:.1f} s" for one in results)),
        ("CPUs used by the peers", *(f"{one.cpu_share:.0%}" for one in results)),
        ("CPUs in use", *(f"{one.busy_share:.0%}" for one in results)),
    )
    header = ["", *(one.name for one in results)]
    return report.table(header, rows, title=f"{PEERS} peers with stand-in trainers, all times a tenth")


def _run(size: FullSize | Result) -> str:
    return f"{size.parameters / 1e6:,.0f} M, {size.link_mbit_s:,.0f} Mbit/s\n{size.inner_s:.0f} s of steps"
