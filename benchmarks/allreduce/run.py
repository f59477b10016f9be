"""`tapestry bench allreduce`: times our *engine* for averaging vectors and its competitors, on the same vectors.

Ours runs twice. The *whole node* has all that `tapestry found` switches on for a consortium, and a disk. The *bare
round* only averages, votes and subtracts the mean, which shows what the rest costs.

A repetition starts new processes for all engines, which then play their rounds in turn while the others are idle. Each
repetition gives one ratio between the engines, and the result has the median and range of these ratios.

Engines are imported by name in the worker processes only, so that a bench without a baseline does not load it.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

import msgspec
from rich.table import Table

from benchmarks import report
from benchmarks.allreduce.rounds import measure_idle, measure_in_turns, measure_peak_bytes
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
"""The bare round."""
WHOLE_NODE = "tapestry-verified"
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
    fixed_bytes: int = 600_000_000
    """A peer's memory without vectors. The default suffices for hivemind's three processes and its libp2p daemon."""
    vectors: int = 4
    """How many vectors a peer may hold at its peak, including the input."""


_OUR_WORKERS = "benchmarks.engines.tapestry_worker"
_TITLES = {WHOLE_NODE: "whole node", OURS: "bare round"}
_OUR_CODECS = {codec: codec for codec in CODECS}
ENGINES = {
    OURS: Engine(f"{_OUR_WORKERS}:TapestryWorker", _OUR_CODECS),
    "tapestry-disk": Engine(f"{_OUR_WORKERS}:StoredWorker", _OUR_CODECS),
    "tapestry-files": Engine(f"{_OUR_WORKERS}:FilesWorker", _OUR_CODECS),
    WHOLE_NODE: Engine(f"{_OUR_WORKERS}:VerifiedWorker", _OUR_CODECS),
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


class Costs(NamedTuple):
    """What an engine takes for each parameter, beyond what an idle peer does. `rounds.py` defines the figures."""

    peak_bytes: float
    node_ns: float = 0.0
    loop_ns: float = 0.0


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
    """Memory of one peer above that of an idle one; `rounds.py` defines it. The bare round states the whole node's."""
    node_ns_per_parameter: float = 0.0
    loop_ns_per_parameter: float = 0.0
    """CPU time of a node, and of its event loop's thread. The bare round states the whole node's."""
    rms_error: float
    """Relative error of the result, on a sample of its elements; largest of the peers."""
    wire_bps_per_peer: float
    """Bits sent per second of the data phase. Loopback has no nominal rate to compare it with."""
    threads_per_peer: int
    incomplete_rounds: int
    """Further rounds that were not counted, because some peer averaged with fewer than all."""
    spread: Spread

    @property
    def is_ours(self) -> bool:
        return self.engine.startswith(OURS)

    @property
    def costs(self) -> Costs:
        return Costs(self.peak_bytes_per_parameter, self.node_ns_per_parameter, self.loop_ns_per_parameter)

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

    def describe(self, subject: str) -> str:
        if len(self.ratios) == 1:
            basis = "one repetition"
        else:
            basis = f"median of {len(self.ratios)} repetitions, from {self.min:.2f} to {self.max:.2f}"
        return f"{subject} is {self.median:.2f} times as fast as {self.engine}'s ({basis})."


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `tapestry bench allreduce`."""

    machine: Machine
    whole_node: Result | None = None
    """None in results of releases up to 0.11."""
    whole_node_speedups: tuple[Speedup, ...] = ()
    """Its speed-up over each baseline."""
    results: tuple[Result, ...]
    """The bare round, followed by the baselines and variants that were asked for."""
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
    """Time all engines, and then measure what they cost when they are idle.

    Args:
        baselines: The engines beside the whole node and the bare round.
        fragments: With more than one, our memory is measured in a further run that has this many.
        chunk_size: The elements in each of our chunks in the timed rounds. By default, as `found` plans for clusters.

    Raises:
        UsageError: The machine has too little memory, or there are too few peers for secure aggregation.
        BenchError: An engine failed.
    """
    if codec in SECURE_CODECS and peers < SECURE_MEMBERS:
        raise UsageError(
            f"secure aggregation takes {SECURE_MEMBERS} peers: of two, each can compute the other's update"
        )
    names = tuple(dict.fromkeys((WHOLE_NODE, OURS, *baselines)))
    # Taking turns needs the memory for all engines at once, which is worth it only for a comparison.
    groups = [names] if baselines else [(name,) for name in names]
    for group in groups:
        check_memory(peers=peers, mb=mb, available_bytes=available_memory_bytes(), engines=group)
    machine = fingerprint()

    plans = {name: _plan(name, peers, mb, codec, chunk_size) for name in names}
    timings: list[dict[str, Rounds]] = []
    for number in range(1, repetitions + 1):
        notify(f"repetition {number} of {repetitions}")
        timing: dict[str, Rounds] = {}
        for group in groups:
            timing |= measure_in_turns({name: plans[name] for name in group}, rounds, notify)
        timings.append(timing)

    by_name: dict[str, Result] = {}
    for name, plan in plans.items():
        engine_rounds = [timing[name] for timing in timings]
        if name == OURS:
            by_name[name] = result(name, plan, engine_rounds, by_name[WHOLE_NODE].costs)
        else:
            notify(f"{name}: measuring {peers} idle peers")
            by_name[name] = result(name, plan, engine_rounds, _measure_costs(name, plan, engine_rounds, fragments))

    whole_node = by_name[WHOLE_NODE]
    others = [by_name[name] for name in dict.fromkeys(baselines)]
    return Document(
        machine=machine,
        whole_node=whole_node,
        whole_node_speedups=tuple(speedup(whole_node, other) for other in others if not other.is_ours),
        results=(by_name[OURS], *others),
        speedups=tuple(speedup(by_name[OURS], other) for other in others),
    )


def time_whole_node(peers: int, mb: int, rounds: int) -> float:
    """Return the seconds of the whole node's round in int8, without any other figure.

    Raises:
        UsageError: The machine has too little memory.
        BenchError: The engine failed.
    """
    check_memory(peers=peers, mb=mb, available_bytes=available_memory_bytes(), engines=(WHOLE_NODE,))
    plan = _plan(WHOLE_NODE, peers, mb, "int8", chunk_size=None)
    return _whole_s(measure_in_turns({WHOLE_NODE: plan}, rounds, lambda _: None)[WHOLE_NODE])


def _plan(name: str, peers: int, mb: int, codec: str, chunk_size: int | None) -> Plan:
    engine = ENGINES[name]
    elements = mb * ELEMENTS_PER_MB
    return Plan(
        worker=engine.worker,
        sites=(Site(),) * peers,
        codec=engine.codecs[codec],
        elements=elements,
        chunk_elements=chunk_size or chunk_elements(elements, peers),
        threads=max(1, (os.cpu_count() or 1) // peers),  # the cores are shared out evenly, the same for every engine
    )


def _measure_costs(name: str, plan: Plan, repetitions: Sequence[Rounds], fragments: int) -> Costs:
    """Return the costs of an engine's timed rounds beyond those of idle peers, which are started for that."""
    samples = [sample for rounds in repetitions for sample in rounds.samples]
    idle_samples = measure_idle(plan)

    # Only memory is measured with fragments. Seconds and bytes are always those of whole vectors.
    if fragments > 1 and name.startswith(OURS):
        peak_bytes = measure_peak_bytes(replace(plan, fragments=fragments))
    else:
        peak_bytes = max(sample["peak_bytes"] for sample in samples)
    extra_bytes = peak_bytes - max(sample["peak_bytes"] for sample in idle_samples)

    def extra_ns(figure: str) -> float:
        return 1e9 * max(0.0, median_of(samples, figure) - median_of(idle_samples, figure))

    return Costs(
        peak_bytes=extra_bytes / plan.elements,
        node_ns=extra_ns("node_cpu_s") / plan.elements,
        loop_ns=extra_ns("loop_cpu_s") / plan.elements,
    )


def _whole_s(rounds: Rounds) -> float:
    return median_of(rounds.samples, "round_s") + median_of(rounds.samples, "commit_s")


def result(engine: str, plan: Plan, repetitions: Sequence[Rounds], costs: Costs) -> Result:
    """Reduce the rounds of one engine to medians and spread."""
    samples: list[Sample] = [
        {**sample, "wire_bps_per_peer": sample["wire_bytes_per_peer"] * 8 / sample["data_s"]}
        for repetition in repetitions
        for sample in repetition.samples
    ]
    return summarise(
        Result,
        samples,
        engine=engine,
        codec=plan.codec,
        peers=len(plan.sites),
        mb=plan.elements // ELEMENTS_PER_MB,
        chunk_elements=plan.chunk_elements if engine.startswith(OURS) else 0,
        rounds=len(repetitions[0].samples),
        repetitions_whole_s=tuple(map(_whole_s, repetitions)),
        peak_bytes_per_parameter=costs.peak_bytes,
        node_ns_per_parameter=costs.node_ns,
        loop_ns_per_parameter=costs.loop_ns,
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


def lines(document: Document) -> list[Table | str]:
    """Format a document for the terminal, with the whole node first."""
    assert document.whole_node is not None
    others = [result for result in document.results if result.engine != WHOLE_NODE]
    baselines = {ratio.engine for ratio in document.whole_node_speedups}
    return [
        table([document.whole_node, *others]),
        *(ratio.describe("The whole node's round") for ratio in document.whole_node_speedups),
        *(ratio.describe("The bare round") for ratio in document.speedups if ratio.engine in baselines),
    ]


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

    # The bare round has no memory figure of its own.
    peak_cells = ["" if engine.engine == OURS else f"{engine.peak_bytes_per_parameter:.1f}" for engine in results]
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
        ["peak B / param", *peak_cells],
        ["node ns / param", f"{ours.node_ns_per_parameter:.1f}"],
        ["loop ns / param", f"{ours.loop_ns_per_parameter:.1f}"],
    )
    return report.table(
        ["", *(f"{_TITLES.get(engine.engine, engine.engine)}, {engine.codec}" for engine in results)],
        rows,
        title=f"all-reduce, {ours.peers} peers x {ours.mb} MB, median of {rounds} rounds \\[min-max]",
        caption="a whole round is a sum of medians; a whole node has a disk, a ledger, guards and verified means",
        show_lines=True,
    )
