"""`tapestry bench allreduce`: our engine and its competitors, one after the other, on the same vectors.

Engines never run at the same time. They are imported by name in the worker processes only, so that a bench
without a baseline does not load it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks import harness
from benchmarks.allreduce import memory, report
from benchmarks.allreduce.rounds import Plan, measure
from benchmarks.harness import Say
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import UsageError

_ELEMENTS_PER_MB = 250_000
_FIXED_BYTES_PER_PEER = 600_000_000
"""Three processes with torch and a libp2p daemon, measured on the hivemind baseline, which needs the most."""
_VECTORS_PER_PEER = 4
"""The input, and the vectors that an engine may hold besides it at its peak."""


@dataclass(frozen=True, slots=True)
class Engine:
    module: str
    codecs: dict[str, str]
    """The codec that the engine runs, by the codec that the user asks for."""
    memory_module: str | None = None
    """The module whose memory is measured; None: the same one."""


SECURE = "secagg16"
"""Not a codec of results but a way to send updates: masked, 16 bits per element; results come back in int8."""
CODECS = ("int8", "int4", "int2", "bfloat16", "float32", SECURE)
ENGINES = {
    "tapestry": Engine(
        "benchmarks.engines.tapestry_worker",
        {codec: codec for codec in CODECS},
        memory_module="benchmarks.engines.stored_worker",
    ),
    "tapestry-disk": Engine("benchmarks.engines.stored_worker", {codec: codec for codec in CODECS}),
    "tapestry-files": Engine("benchmarks.engines.files_worker", {codec: codec for codec in CODECS}),
    "hivemind": Engine("benchmarks.engines.hivemind_baseline", dict.fromkeys(CODECS, "int8") | {"float32": "float32"}),
    "gloo": Engine("benchmarks.engines.gloo_baseline", dict.fromkeys(CODECS, "float32")),
}


def run(
    peers: int, mb: int, codec: str, rounds: int, baselines: Sequence[str], say: Say, fragments: int = 1
) -> report.Document:
    """Measures our engine, then each other one. Our memory is measured in a run with so many `fragments`.

    Raises:
        UsageError: the machine has not the memory, or there are too few peers for secure aggregation.
        BenchError: an engine failed.
    """
    if codec == SECURE and peers < SECURE_MEMBERS:
        raise UsageError(
            f"secure aggregation takes {SECURE_MEMBERS} peers: of two, each can compute the other's update"
        )
    check_memory(peers=peers, mb=mb, available_bytes=harness.available_memory_bytes())
    before = harness.fingerprint()
    engines = [report.OURS, *dict.fromkeys(baselines)]
    results = tuple(
        run_engine(engine, peers=peers, mb=mb, codec=codec, rounds=rounds, say=say, fragments=fragments)
        for engine in engines
    )
    return report.Document(machine=before, results=results)


def run_engine(
    engine: str, *, peers: int, mb: int, codec: str, rounds: int, say: Say, fragments: int = 1
) -> report.Result:
    """Measures one engine of `ENGINES`."""
    chosen = ENGINES[engine]
    plan = Plan(
        module=chosen.module,
        codec=chosen.codecs[codec],
        peers=peers,
        elements=mb * _ELEMENTS_PER_MB,
        rounds=rounds,
    )
    measured = measure(plan, say)
    with_memory = replace(plan, module=chosen.memory_module or chosen.module, fragments=fragments)
    return report.result(
        engine=engine,
        codec=plan.codec,
        peers=peers,
        mb=mb,
        threads_per_peer=plan.threads,
        measured=measured,
        peak_bytes_per_parameter=memory.bytes_per_parameter(with_memory, say),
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
