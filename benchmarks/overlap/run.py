"""`tapestry bench overlap`: every row, one after the other."""

from collections.abc import Sequence

from benchmarks import harness
from benchmarks.harness import Say
from benchmarks.overlap import report
from benchmarks.overlap.measure import PEERS, measure
from benchmarks.overlap.rows import PARAMETERS, Row
from swarm.errors import UsageError

_BYTES_PER_PARAMETER = 40
_IDLE_PEER_BYTES = 500_000_000


def run(rows: Sequence[Row], say: Say) -> report.Document:
    """Measures each row.

    Raises:
        UsageError: the machine has not the memory.
        BenchError: no network can be built here, or an engine failed.
    """
    needed_bytes = PEERS * (_BYTES_PER_PARAMETER * PARAMETERS + _IDLE_PEER_BYTES)
    available_bytes = harness.available_memory_bytes()
    if needed_bytes > available_bytes:
        raise UsageError(
            f"{PEERS} peers with {PARAMETERS:,} parameters need about {needed_bytes / 1e9:.0f} GB of memory, and "
            f"{available_bytes / 1e9:.1f} GB are free"
        )
    before = harness.fingerprint()
    results = tuple(
        report.result(row, played, measure(row.name, played, phases=row.phases, say=say))
        for row, played in ((row, row.played()) for row in rows)
    )
    return report.Document(machine=before, results=results)
