"""Predicts the resources of a gateway, the peer that represents a cluster's training job in a run.

`tapestry doctor --config` shows what the gateway needs of its host, of its link, and of the folder through which it
exchanges tensors with the job.
"""

from dataclasses import replace
from statistics import median

import msgspec
import numpy as np

from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.founding.throughput import NODE_CORES, node_cpu_seconds
from peers.machine.fit import PlannedPeer
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup
from peers.terminal.figures import format_count, format_duration, format_mbit_s, format_size
from peers.tools.doctor.finding import Finding, good
from swarm.charter.manifest import Charter
from swarm.charter.sizes import FLOAT_BYTES, state_bytes
from swarm.clock import thread_cpu_s
from swarm.vector.digest import chunk_bytes, chunk_digest
from swarm.vector.stored import INT8_CODEC

TFLOPS = 25_600.0
"""The speed of the assumed cluster, which has 64 GPUs of 400 TFLOP/s."""
_DEFAULT_LINK_BPS = 10e9
_CORES_BESIDE_NODE = 2
"""The cores for the gateway's own process and for the libp2p daemon."""
_BUFFERED_CHUNKS = 24
"""The memory for open sums, frames and the threads' scratch space, in chunks of float32."""
_IN_FILES_FACTOR = 2.2
"""How much more CPU time a round takes with files that exceed the page cache. `make lab NAME=nodes` checks it."""
_REFERENCE_NS = 2.5
"""The time per element that `measure_slowness` measures on the machine that `node_cpu_seconds` is calibrated for."""
_PROBE_REPEATS = 9


class GatewayNeeds(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway's predicted needs. `--json` prints them, some under other names."""

    predicted: bool = True
    fragments: int
    memory_bytes: int
    disk_bytes: int
    in_files_memory_bytes: int = msgspec.field(name="least_memory_bytes")
    """The memory needed if the node keeps its vectors in files."""
    in_files_disk_bytes: int = msgspec.field(name="most_disk_bytes")
    """The disk space needed in that case."""
    cores: int
    round_cpu_s: float
    in_files_round_cpu_s: float = msgspec.field(name="most_round_cpu_s")
    """A round's CPU time if the vectors are in files."""
    folder_round_bytes: int
    """The bytes written to the shared folder in a round, and read once."""
    folder_model_bytes: int
    """The bytes that pass through it at each start of a job and each score, and that it holds when a job leaves."""
    download_bytes: int
    link_bps: float

    def findings(self) -> list[Finding]:
        """Describe the needs as lines of the doctor's report."""
        in_files = "with the node's vectors in files"
        download_s = 8 * self.download_bytes / self.link_bps
        rows = {
            "memory": (
                f"{format_size(self.memory_bytes)} and no GPU, or {format_size(self.in_files_memory_bytes)} {in_files}"
            ),
            "disk": f"{format_size(self.disk_bytes)}, or {format_size(self.in_files_disk_bytes)} {in_files}",
            "cores": (
                f"{self.cores}; a round takes its node {format_duration(self.round_cpu_s)} of CPU time, or "
                f"{format_duration(self.in_files_round_cpu_s)} {in_files}"
            ),
            "folder traffic": (
                f"{format_size(self.folder_round_bytes)} a round with {format_count(self.fragments, 'fragment')}; "
                f"{format_size(self.folder_model_bytes)} at each start of a job, for a held-out score, and when a job "
                "leaves, for which the folder must hold that much"
            ),
            "first download": (
                f"{format_size(self.download_bytes)}, at least {format_duration(download_s)} at "
                f"{format_mbit_s(self.link_bps)}"
            ),
        }
        return [good(f"a gateway's {name}", f"predicted {text}") for name, text in rows.items()]


def cluster_run_for(run: Charter, link_bps: float | None) -> Charter:
    """Return the run that `tapestry found` would plan for clusters with this model."""
    return with_home_link_settings(run, _cluster_options(run, link_bps))


def as_gateway(planned: PlannedPeer) -> PlannedPeer:
    """Return the same machine as a gateway's host, which does not train."""
    setup = TrainerSetup(
        is_gateway=True, checkpoints=planned.setup.checkpoints, memory_bytes=planned.setup.memory_bytes
    )
    return replace(planned, setup=setup)


def predict_needs(run: Charter, link_bps: float | None, checkpoints: int, *, is_here: bool) -> GatewayNeeds:
    """Predict a gateway's needs in the run that `tapestry found` would plan for clusters with this model.

    Args:
        is_here: whether the gateway would run on this machine, whose speed is then measured.
    """
    slowness = measure_slowness() if is_here else 1.0
    return compute_needs(cluster_run_for(run, link_bps), _cluster_options(run, link_bps), checkpoints, slowness)


def _cluster_options(run: Charter, link_bps: float | None) -> RunOptions:
    link_mbit = (link_bps or _DEFAULT_LINK_BPS) / 1e6
    return RunOptions(sequence_length=run.training.sequence_length, tflops=TFLOPS, link_mbit=link_mbit)


def measure_slowness() -> float:
    """Measure this processor's time for quantising and hashing, as a multiple of the time that plans assume."""
    # 16 chunks of 4 MiB are more than most caches hold.
    chunks_Cn = np.tile(np.linspace(-1, 1, 2**20, dtype=np.float32), (16, 1))

    def ns_per_element() -> float:
        start_s = thread_cpu_s()
        for chunk_n in chunks_Cn:
            INT8_CODEC.encode(chunk_n)
            chunk_digest(chunk_bytes(chunk_n))
        return 1e9 * (thread_cpu_s() - start_s) / chunks_Cn.size

    return median(ns_per_element() for _ in range(_PROBE_REPEATS)) / _REFERENCE_NS


def compute_needs(run: Charter, options: RunOptions, checkpoints: int, slowness: float) -> GatewayNeeds:
    """Compute a gateway's needs in a given run, on a processor of the given slowness."""
    parameters = run.model.parameters
    fragments = run.training.fragments
    in_memory = needs_of(run, TrainerSetup(is_gateway=True, checkpoints=checkpoints))
    # Allowing one byte of memory forces every vector into a file.
    in_files = needs_of(run, TrainerSetup(is_gateway=True, checkpoints=checkpoints, memory_bytes=1))
    buffers_bytes = _BUFFERED_CHUNKS * FLOAT_BYTES * run.reduce.chunk_elements
    cpu_s = slowness * node_cpu_seconds(run, options) / fragments
    return GatewayNeeds(
        fragments=fragments,
        memory_bytes=in_memory.memory_bytes + buffers_bytes,
        disk_bytes=in_memory.disk_bytes,
        in_files_memory_bytes=in_files.memory_bytes + buffers_bytes,
        in_files_disk_bytes=in_files.disk_bytes,
        cores=_CORES_BESIDE_NODE + NODE_CORES,
        round_cpu_s=cpu_s,
        in_files_round_cpu_s=_IN_FILES_FACTOR * cpu_s,
        # A fragment's update goes through the folder in one direction, and its new base in the other.
        folder_round_bytes=2 * FLOAT_BYTES * parameters // fragments,
        folder_model_bytes=FLOAT_BYTES * parameters,
        download_bytes=state_bytes(run.outer) * parameters,
        link_bps=1e6 * options.link_mbit,
    )
