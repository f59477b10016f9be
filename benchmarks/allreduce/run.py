"""`tapestry bench allreduce`: times our *engine* for averaging vectors and its competitors, on the same vectors.

A repetition starts new processes for all engines, which then play their rounds in turn while the others are idle. Each
repetition gives one ratio between the engines, and the result has the median and range of these ratios.

Engines are imported by name in the worker processes only, so that a bench without a baseline does not load it.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

import msgspec
from rich.table import Table

from benchmarks import report
from benchmarks.allreduce.rounds import bytes_per_parameter, measure_in_turns, ns_per_parameter
from benchmarks.harness import (
    ELEMENTS_PER_MB,
    Machine,
    ProgressLog,
    Rounds,
    Sample,
    Spread,
    available_memory_bytes,
    fingerprint,
    median_of,
    spread,
    summarise,
)
from benchmarks.workers.interface import Plan, Site
from peers.founding.clusters import chunk_elements
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import UsageError

OURS = "tapestry"
SECURE = "secagg16"
"""Secure aggregation, which is chosen like a codec. Masked updates have 16 bits, and results are int8."""
SECURE_IN_GROUPS = "secagg8"
"""Secure aggregation as `found` writes it: one byte per element, verified means, and a tolerated fault if possible."""
SECURE_CODECS = (SECURE, SECURE_IN_GROUPS)
CODECS = ("int8", "int4", "int2", "bfloat16", "float32", *SECURE_CODECS)


@dataclass(frozen=True, slots=True)
class Engine:
    """An all-reduce implementation that the benchmark can run."""

    worker: str
    codecs: dict[str, str]
    """The codec that the engine runs, by the codec that the user asks for."""
    memory_worker: str = ""
    """The worker whose memory is measured, if it is another one."""
    fixed_bytes: int = 600_000_000
    """A peer's memory without vectors. The default suffices for hivemind's three processes and its libp2p daemon."""
    vectors: int = 4
    """How many vectors a peer may hold at its peak, including the input."""


_OUR_WORKERS = "benchmarks.engines.tapestry_worker"
_OUR_CODECS = {codec: codec for codec in CODECS}
ENGINES = {
    OURS: Engine(f"{_OUR_WORKERS}:TapestryWorker", _OUR_CODECS, memory_worker=f"{_OUR_WORKERS}:StoredWorker"),
    "tapestry-disk": Engine(f"{_OUR_WORKERS}:StoredWorker", _OUR_CODECS),
    "tapestry-files": Engine(f"{_OUR_WORKERS}:FilesWorker", _OUR_CODECS),
    "tapestry-verified": Engine(f"{_OUR_WORKERS}:VerifiedWorker", _OUR_CODECS),
    "hivemind": Engine(
        "benchmarks.engines.hivemind_baseline:HivemindWorker", dict.fromkeys(CODECS, "int8") | {"float32": "float32"}
    ),
    "gloo": Engine(
        "benchmarks.engines.gloo_baseline:GlooWorker",
        dict.fromkeys(CODECS, "float32"),
        fixed_bytes=300_000_000,
        vectors=1,
    ),
}


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Medians over the counted rounds of all repetitions; `rounds.py` defines every figure."""

    engine: str
    codec: str
    peers: int
    mb: int
    """Float32 input per peer, in units of 10^6 bytes."""
    chunk_elements: int = 0
    """The chunk size of our engines in the timed rounds."""
    rounds: int
    """Counted rounds in each repetition."""
    repetitions_whole_s: tuple[float, ...] = ()
    """`whole_s` of each repetition. Empty in results of releases up to 0.10, which made one."""
    form_s: float
    data_s: float
    round_s: float
    commit_s: float
    cpu_s_per_peer: float
    commit_cpu_s_per_peer: float
    """The CPU time of the outer step and its digest, which `cpu_s_per_peer` excludes. It is 0 for other engines."""
    wire_bytes_per_peer: float
    rss_extra_bytes: float
    rss_beyond_bytes: float
    """`rss_extra_bytes` without the vectors that the algorithm needs: residual, result, base and outer state."""
    peak_bytes_per_parameter: float
    """Memory of one peer above that of an idle one; `rounds.py` defines it."""
    node_ns_per_parameter: float = 0.0
    loop_ns_per_parameter: float = 0.0
    """CPU time of a node with guards and ledger, and of its event loop's thread; only in the row of `tapestry`."""
    rms_error: float
    """Relative error of the result, on a sample of its elements; largest of the peers."""
    wire_bps_per_peer: float
    """Bits sent per second of the data phase. Loopback has no nominal rate to compare it with."""
    threads_per_peer: int
    incomplete_rounds: int
    """Further rounds that were not counted, because some peer averaged with fewer than all."""
    spread: Spread

    @property
    def whole_s(self) -> float:
        """The time of the all-reduce, the vote and the outer step together."""
        return self.round_s + self.commit_s

    @property
    def whole_cpu_s(self) -> float:
        return self.cpu_s_per_peer + self.commit_cpu_s_per_peer


class Speedup(msgspec.Struct, frozen=True, kw_only=True):
    """Another engine's time for a whole round divided by ours."""

    engine: str
    median: float
    min: float
    max: float
    ratios: tuple[float, ...]
    """One for each repetition."""

    def __str__(self) -> str:
        if len(self.ratios) == 1:
            basis = "one repetition"
        else:
            basis = f"median of {len(self.ratios)} repetitions, from {self.min:.2f} to {self.max:.2f}"
        return f"A whole round is {self.median:.2f} times as fast as {self.engine}'s ({basis})."


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `tapestry bench allreduce`."""

    machine: Machine
    results: tuple[Result, ...]
    speedups: tuple[Speedup, ...] = ()
    """The speed-up of the first result over each of the others."""


def run(
    peers: int,
    mb: int,
    codec: str,
    rounds: int,
    baselines: Sequence[str],
    notify: ProgressLog,
    fragments: int = 1,
    chunk_size: int | None = None,
    repetitions: int = 1,
) -> Document:
    """Time all engines, and then measure their memory.

    Args:
        fragments: The number of fragments in the run that measures our memory.
        chunk_size: The elements in each of our chunks in the timed rounds. By default, as `found` plans for clusters.

    Raises:
        UsageError: The machine has too little memory, or there are too few peers for secure aggregation.
        BenchError: An engine failed.
    """
    if codec in SECURE_CODECS and peers < SECURE_MEMBERS:
        raise UsageError(
            f"secure aggregation takes {SECURE_MEMBERS} peers: of two, each can compute the other's update"
        )
    engines = {name: ENGINES[name] for name in (OURS, *baselines)}
    check_memory(peers=peers, mb=mb, available_bytes=available_memory_bytes(), engines=tuple(engines))
    machine = fingerprint()

    sites = (Site(),) * peers
    elements = mb * ELEMENTS_PER_MB
    threads = max(1, (os.cpu_count() or 1) // peers)  # the cores are shared out evenly, the same for every engine
    plans = {
        name: Plan(worker=engine.worker, sites=sites, codec=engine.codecs[codec], elements=elements, threads=threads)
        for name, engine in engines.items()
    }
    if chunk_size is None:
        chunk_size = chunk_elements(elements, peers)
    timed_plans = {name: replace(plan, chunk_elements=chunk_size) for name, plan in plans.items()}
    timings: list[dict[str, Rounds]] = []
    for number in range(1, repetitions + 1):
        notify(f"repetition {number} of {repetitions}")
        timings.append(measure_in_turns(timed_plans, rounds, notify))

    results: list[Result] = []
    for name, plan in plans.items():
        stored_plan = replace(plan, worker=engines[name].memory_worker or plan.worker)
        # Only memory is measured with fragments. Seconds and bytes are always those of whole vectors.
        peak = bytes_per_parameter(replace(stored_plan, fragments=fragments), notify)
        measured = result(name, timed_plans[name], [timing[name] for timing in timings], peak)
        if name == OURS:
            node_ns, loop_ns = ns_per_parameter(stored_plan, rounds, notify)
            measured = msgspec.structs.replace(measured, node_ns_per_parameter=node_ns, loop_ns_per_parameter=loop_ns)
        results.append(measured)
    ours, *others = results
    return Document(machine=machine, results=tuple(results), speedups=tuple(speedup(ours, other) for other in others))


def result(engine: str, plan: Plan, repetitions: Sequence[Rounds], peak_bytes_per_parameter: float) -> Result:
    """Reduce the rounds of one engine to medians and spread."""
    samples: list[Sample] = [
        {**sample, "wire_bps_per_peer": sample["wire_bytes_per_peer"] * 8 / sample["data_s"]}
        for repetition in repetitions
        for sample in repetition.samples
    ]
    whole_s = [median_of(rounds.samples, "round_s") + median_of(rounds.samples, "commit_s") for rounds in repetitions]
    return summarise(
        Result,
        samples,
        engine=engine,
        codec=plan.codec,
        peers=len(plan.sites),
        mb=plan.elements // ELEMENTS_PER_MB,
        chunk_elements=plan.chunk_elements if engine.startswith(OURS) else 0,
        rounds=len(repetitions[0].samples),
        repetitions_whole_s=tuple(whole_s),
        peak_bytes_per_parameter=peak_bytes_per_parameter,
        threads_per_peer=plan.threads,
        incomplete_rounds=sum(rounds.incomplete for rounds in repetitions),
        spread=spread(samples),
    )


def speedup(ours: Result, other: Result) -> Speedup:
    """Compare two engines within each repetition, where both met the same conditions."""
    our_times_s = ours.repetitions_whole_s or (ours.whole_s,)
    other_times_s = other.repetitions_whole_s or (other.whole_s,)
    ratios = tuple(other_s / our_s for our_s, other_s in zip(our_times_s, other_times_s, strict=True))
    return Speedup(engine=other.engine, median=median(ratios), min=min(ratios), max=max(ratios), ratios=ratios)


def check_memory(*, peers: int, mb: int, available_bytes: int, engines: Sequence[str] = (OURS,)) -> None:
    """Refuse a bench that would drive the machine out of memory. All its engines are loaded at once.

    Raises:
        UsageError: the machine has too little free memory.
    """
    peer_bytes = sum(ENGINES[name].vectors * mb * 1_000_000 + ENGINES[name].fixed_bytes for name in engines)
    needed_bytes = peers * peer_bytes
    if needed_bytes > available_bytes:
        or_fewer_engines = ", or compare fewer engines" if len(engines) > 1 else ""
        raise UsageError(
            f"{peers} peers x {mb} MB need about {needed_bytes / 1e9:.1f} GB of memory, "
            f"{available_bytes / 1e9:.1f} GB are free: take fewer peers or a smaller --mb{or_fewer_engines}"
        )


def table(results: Sequence[Result]) -> Table:
    """Build a table with a column for each engine, ours first, and a row for each figure."""
    ours = results[0]
    rounds = ours.rounds * len(ours.repetitions_whole_s)

    def row(title: str, field: str, *, digits: int = 2, unit: float = 1.0, is_compared: bool = True) -> list[str]:
        """Format each engine's median and range of one figure, and its ratio to ours."""
        cells = [title]
        our_value = getattr(ours, field)
        for engine in results:
            value = getattr(engine, field)
            cell = report.with_range(value, engine.spread.get(field, ()), lambda number: f"{number / unit:.{digits}f}")
            if is_compared and engine is not ours and our_value > 0:
                cell += f"\n{value / our_value:.1f}x ours"
            cells.append(cell)
        return cells

    rows = (
        row("form s", "form_s"),
        row("data s", "data_s"),
        row("all-reduce s", "round_s"),
        row("vote+step s", "commit_s", is_compared=False),
        row("whole round s", "whole_s", is_compared=False),  # `speedup` compares these
        row("CPU s / peer", "cpu_s_per_peer"),
        row("CPU s of step", "commit_cpu_s_per_peer", is_compared=False),
        row("whole CPU s", "whole_cpu_s"),
        row("MB out / peer", "wire_bytes_per_peer", digits=0, unit=1e6),
        row("Gbit/s out", "wire_bps_per_peer", digits=2, unit=1e9),
        row("extra MB", "rss_extra_bytes", digits=0, unit=1e6),
        row("beyond MB", "rss_beyond_bytes", digits=0, unit=1e6, is_compared=False),
        row("error %", "rms_error", digits=2, unit=0.01, is_compared=False),
        row("peak B / param", "peak_bytes_per_parameter", digits=1, is_compared=False),
        ["node ns / param", f"{ours.node_ns_per_parameter:.1f}"],
        ["loop ns / param", f"{ours.loop_ns_per_parameter:.1f}"],
    )
    return report.table(
        ["", *(f"{engine.engine}, {engine.codec}" for engine in results)],
        rows,
        title=f"all-reduce, {ours.peers} peers x {ours.mb} MB, median of {rounds} rounds \\[min-max]",
        caption="whole: with vote and outer step, which only Tapestry has; a sum of medians",
        show_lines=True,
    )
