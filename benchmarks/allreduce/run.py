"""`tapestry bench allreduce`: our engine and its competitors, one after the other, on the same vectors.

Engines never run at the same time. They are imported by name in the worker processes only, so that a bench
without a baseline does not load it.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec
from rich.table import Table

from benchmarks import report
from benchmarks.allreduce.rounds import bytes_per_parameter, measure, ns_per_parameter
from benchmarks.harness import (
    ELEMENTS_PER_MB,
    Machine,
    Sample,
    Say,
    Spread,
    available_memory_bytes,
    fingerprint,
    spread,
    summary,
)
from benchmarks.workers.interface import Plan, Site
from peers.founding.clusters import chunk_elements
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import UsageError

OURS = "tapestry"
SECURE = "secagg16"
"""Not a codec of results but a way to send updates: masked, 16 bits per element; results come back in int8."""
CODECS = ("int8", "int4", "int2", "bfloat16", "float32", SECURE)
_FIXED_BYTES_PER_PEER = 600_000_000
"""Three processes with torch and a libp2p daemon, measured on the hivemind baseline, which needs the most."""
_VECTORS_PER_PEER = 4
"""The input, and the vectors that an engine may hold besides it at its peak."""


@dataclass(frozen=True, slots=True)
class Engine:
    worker: str
    codecs: dict[str, str]
    """The codec that the engine runs, by the codec that the user asks for."""
    memory_worker: str = ""
    """The worker whose memory is measured, if it is another one."""


_OUR_WORKERS, _OUR_CODECS = "benchmarks.engines.tapestry_worker", {codec: codec for codec in CODECS}
ENGINES = {
    OURS: Engine(f"{_OUR_WORKERS}:TapestryWorker", _OUR_CODECS, memory_worker=f"{_OUR_WORKERS}:StoredWorker"),
    "tapestry-disk": Engine(f"{_OUR_WORKERS}:StoredWorker", _OUR_CODECS),
    "tapestry-files": Engine(f"{_OUR_WORKERS}:FilesWorker", _OUR_CODECS),
    "hivemind": Engine(
        "benchmarks.engines.hivemind_baseline:HivemindWorker", dict.fromkeys(CODECS, "int8") | {"float32": "float32"}
    ),
    "gloo": Engine("benchmarks.engines.gloo_baseline:GlooWorker", dict.fromkeys(CODECS, "float32")),
}


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Medians over the counted rounds; `rounds.py` defines every figure."""

    engine: str
    codec: str
    peers: int
    mb: int
    """Float32 input per peer, in units of 10^6 bytes."""
    chunk_elements: int = 0
    """Of our engines in the timed rounds."""
    rounds: int
    form_s: float
    data_s: float
    round_s: float
    commit_s: float
    cpu_s_per_peer: float
    commit_cpu_s_per_peer: float
    """For the outer step and the digest of its state, not in `cpu_s_per_peer`; 0 for engines that only average."""
    wire_bytes_per_peer: float
    rss_extra_bytes: float
    rss_beyond_bytes: float
    """`rss_extra_bytes` without the vectors that the engine names: residual, result, encoded result, base, outer state.
    """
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
        """All-reduce, vote and outer step."""
        return self.round_s + self.commit_s

    @property
    def whole_cpu_s(self) -> float:
        return self.cpu_s_per_peer + self.commit_cpu_s_per_peer


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    results: tuple[Result, ...]


def run(
    peers: int,
    mb: int,
    codec: str,
    rounds: int,
    baselines: Sequence[str],
    say: Say,
    fragments: int = 1,
    chunks: int = 0,
) -> Document:
    """Times all engines, then measures their memory. Our memory is measured in a run with so many `fragments`.

    `chunks` are the elements of our chunks in the timed rounds; by default as `found` plans for clusters.

    Raises:
        UsageError: the machine has not the memory, or there are too few peers for secure aggregation.
        BenchError: an engine failed.
    """
    if codec == SECURE and peers < SECURE_MEMBERS:
        raise UsageError(
            f"secure aggregation takes {SECURE_MEMBERS} peers: of two, each can compute the other's update"
        )
    check_memory(peers=peers, mb=mb, available_bytes=available_memory_bytes())
    machine, results = fingerprint(), list[Result]()
    threads = max(1, (os.cpu_count() or 1) // peers)  # the cores are shared out evenly, the same for every engine
    chunks, timings = chunks or chunk_elements(mb * ELEMENTS_PER_MB, peers), list[tuple[str, Plan, list[Sample], int]]()
    for name in (OURS, *dict.fromkeys(baselines)):  # back to back, since a shared machine's speed drifts
        engine, sites, elements = ENGINES[name], (Site(),) * peers, mb * ELEMENTS_PER_MB
        plan = Plan(worker=engine.worker, sites=sites, codec=engine.codecs[codec], elements=elements, threads=threads)
        timings.append((name, plan, *measure(replace(plan, chunk_elements=chunks), rounds, say)))
    for name, plan, samples, incomplete in timings:
        engine, timed = ENGINES[name], replace(plan, chunk_elements=chunks)
        # Seconds and bytes are always those of whole vectors.
        peak = bytes_per_parameter(replace(plan, worker=engine.memory_worker or plan.worker, fragments=fragments), say)
        results.append(result(name, timed, samples, incomplete, peak))
        if name == OURS:
            node_ns, loop_ns = ns_per_parameter(replace(plan, worker=engine.memory_worker), rounds, say)
            results[0] = msgspec.structs.replace(
                results[0], node_ns_per_parameter=node_ns, loop_ns_per_parameter=loop_ns
            )
    return Document(machine=machine, results=tuple(results))


def result(
    engine: str, plan: Plan, samples: Sequence[Sample], incomplete: int, peak_bytes_per_parameter: float
) -> Result:
    """Reduces the rounds of one engine to medians and spread."""
    samples = [{**one, "wire_bps_per_peer": one["wire_bytes_per_peer"] * 8 / one["data_s"]} for one in samples]
    return summary(
        Result,
        samples,
        engine=engine,
        codec=plan.codec,
        peers=len(plan.sites),
        mb=plan.elements // ELEMENTS_PER_MB,
        chunk_elements=plan.chunk_elements if engine.startswith(OURS) else 0,
        rounds=len(samples),
        peak_bytes_per_parameter=peak_bytes_per_parameter,
        threads_per_peer=plan.threads,
        incomplete_rounds=incomplete,
        spread=spread(samples),
    )


def check_memory(*, peers: int, mb: int, available_bytes: int) -> None:
    """Refuses a bench that would drive the machine out of memory.

    Raises:
        UsageError: the machine has too little free memory.
    """
    needed_bytes = peers * (_VECTORS_PER_PEER * mb * 1_000_000 + _FIXED_BYTES_PER_PEER)
    if needed_bytes > available_bytes:
        raise UsageError(
            f"{peers} peers x {mb} MB need about {needed_bytes / 1e9:.1f} GB of memory, "
            f"{available_bytes / 1e9:.1f} GB are free: take fewer peers or a smaller --mb"
        )


def table(results: Sequence[Result]) -> Table:
    """One column per engine, ours first. One row per figure: median, spread, and the ratio to ours."""
    ours = results[0]

    def row(title: str, field: str, digits: int = 2, unit: float = 1.0, *, is_compared: bool = True) -> list[str]:
        cells, base = [title], getattr(ours, field)
        for one in results:
            value = getattr(one, field)
            cell = report.with_range(value, one.spread.get(field, ()), lambda each: f"{each / unit:.{digits}f}")
            cells.append(f"{cell}\n{value / base:.1f}x ours" if is_compared and one is not ours and base > 0 else cell)
        return cells

    rows = (
        row("form s", "form_s"),
        row("data s", "data_s"),
        row("all-reduce s", "round_s"),
        row("vote+step s", "commit_s", is_compared=False),
        row("whole round s", "whole_s"),
        row("CPU s / peer", "cpu_s_per_peer"),
        row("CPU s of step", "commit_cpu_s_per_peer", is_compared=False),
        row("whole CPU s", "whole_cpu_s"),
        row("MB out / peer", "wire_bytes_per_peer", 0, 1e6),
        row("Gbit/s out", "wire_bps_per_peer", 2, 1e9),
        row("extra MB", "rss_extra_bytes", 0, 1e6),
        row("beyond MB", "rss_beyond_bytes", 0, 1e6, is_compared=False),
        row("error %", "rms_error", 2, 0.01, is_compared=False),
        row("peak B / param", "peak_bytes_per_parameter", 1, is_compared=False),
        ["node ns / param", f"{ours.node_ns_per_parameter:.1f}"],
        ["loop ns / param", f"{ours.loop_ns_per_parameter:.1f}"],
    )
    return report.table(
        ["", *(f"{one.engine}, {one.codec}" for one in results)],
        rows,
        title=f"all-reduce, {ours.peers} peers x {ours.mb} MB, median of {ours.rounds} rounds \\[min-max]",
        caption="whole: with vote and outer step, which only Tapestry has; a sum of medians",
        show_lines=True,
    )
