"""Predicts what a cluster's gateway takes of its host, of its link, and of the folder that it shares with its job."""

from dataclasses import dataclass
from statistics import median

import numpy as np

from peers.founding.hyperparameters import NODE_CORES, node_cpu_seconds
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup
from peers.terminal.figures import format_count, format_duration, format_mbit_s, format_size
from peers.tools.doctor.finding import Finding, good
from swarm.charter.manifest import Charter
from swarm.charter.sizes import FLOAT_BYTES, state_bytes
from swarm.clock import thread_cpu_s
from swarm.vector.digest import chunk_bytes, chunk_digest
from swarm.vector.stored import INT8_CODEC

TFLOPS, _LINK_BPS = 25_600.0, 10e9
"""The assumed cluster has 64 GPUs of 400 TFLOP/s."""
_CORES_BESIDE_NODE = 2
"""For the gateway's own process, and the libp2p daemon."""
_BUFFERED_CHUNKS = 24
"""Open sums, frames and the threads' scratch memory, in chunks of float32."""
_IN_FILES_FACTOR = 2.2
"""For a round's CPU time, if the page cache cannot hold the files. `make lab NAME=nodes` checks it."""
_PROBE_NS = 2.5
"""The time of `measure_slowness` for an element on the machine of `node_cpu_seconds`."""


@dataclass(frozen=True, kw_only=True)
class GatewayNeeds:
    predicted: bool = True
    fragments: int
    memory_bytes: int
    disk_bytes: int
    least_memory_bytes: int
    most_disk_bytes: int
    """Both with the node's vectors in files."""
    cores: int
    round_cpu_s: float
    most_round_cpu_s: float
    """With the vectors in files."""
    folder_round_bytes: int
    """Written to the folder in a round, and read once. It never holds more."""
    folder_model_bytes: int
    """The same at each start of a job, and for each held-out score."""
    download_bytes: int
    link_bps: float

    def findings(self) -> list[Finding]:
        in_files, download_s = "with the node's vectors in files", 8 * self.download_bytes / self.link_bps
        rows = {
            "memory": f"{format_size(self.memory_bytes)} and no GPU, or {format_size(self.least_memory_bytes)} {in_files}",
            "disk": f"{format_size(self.disk_bytes)}, or {format_size(self.most_disk_bytes)} {in_files}",
            "cores": f"{self.cores}; a round takes its node {format_duration(self.round_cpu_s)} of CPU time, or "
            f"{format_duration(self.most_round_cpu_s)} {in_files}",
            "folder traffic": f"{format_size(self.folder_round_bytes)} a round with "
            f"{format_count(self.fragments, 'fragment')}, and the folder holds no more; {format_size(self.folder_model_bytes)} "
            "at each start of a job, and in every third pass for the held-out score",
            "first download": f"{format_size(self.download_bytes)}, at least {format_duration(download_s)} at "
            f"{format_mbit_s(self.link_bps)}",
        }
        return [good(f"a gateway's {name}", f"predicted {text}") for name, text in rows.items()]


def predict_needs(run: Charter, link_bps: float | None, checkpoints: int, *, is_here: bool) -> GatewayNeeds:
    """For the run of this model that `tapestry found` would write for clusters."""
    link_mbit = (link_bps or _LINK_BPS) / 1e6
    options = RunOptions(sequence_length=run.training.sequence_length, tflops=TFLOPS, link_mbit=link_mbit)
    return compute_needs(
        with_home_link_settings(run, options), options, checkpoints, measure_slowness() if is_here else 1.0
    )


def measure_slowness() -> float:
    """This processor's time for quantising and hashing, as a multiple of the time that plans assume."""
    chunks_Cn = np.tile(np.linspace(-1, 1, 2**20, dtype=np.float32), (16, 1))  # more than most caches hold

    def probe_ns() -> float:
        began_s = thread_cpu_s()
        for chunk_n in chunks_Cn:
            INT8_CODEC.encode(chunk_n)
            chunk_digest(chunk_bytes(chunk_n))
        return 1e9 * (thread_cpu_s() - began_s) / chunks_Cn.size

    return median(probe_ns() for _ in range(9)) / _PROBE_NS


def compute_needs(run: Charter, options: RunOptions, checkpoints: int, slowness: float) -> GatewayNeeds:
    parameters, fragments = run.model.parameters, run.training.fragments
    in_memory = needs_of(run, TrainerSetup(is_gateway=True, checkpoints=checkpoints))
    in_files = needs_of(run, TrainerSetup(is_gateway=True, checkpoints=checkpoints, memory_bytes=1))
    buffers_bytes = _BUFFERED_CHUNKS * FLOAT_BYTES * run.reduce.chunk_elements
    cpu_s = slowness * node_cpu_seconds(run, options) / fragments
    return GatewayNeeds(
        fragments=fragments,
        memory_bytes=in_memory.memory_bytes + buffers_bytes,
        disk_bytes=in_memory.disk_bytes,
        least_memory_bytes=in_files.memory_bytes + buffers_bytes,
        most_disk_bytes=in_files.disk_bytes,
        cores=_CORES_BESIDE_NODE + NODE_CORES,
        round_cpu_s=cpu_s,
        most_round_cpu_s=_IN_FILES_FACTOR * cpu_s,
        folder_round_bytes=2 * FLOAT_BYTES * parameters // fragments,
        folder_model_bytes=FLOAT_BYTES * parameters,
        download_bytes=state_bytes(run.outer) * parameters,
        link_bps=1e6 * options.link_mbit,
    )
