"""Result tables on a model's memory and disk. Each docstring is printed with its table, as `table.py` explains."""

import math
from typing import get_args

from peers.founding.default_model import planned_llama_runs
from peers.machine.accelerator import MemoryMode
from peers.machine.daily import PeerInRun
from peers.machine.fit import PlannedPeer, hypothetical_peer, largest_by_memory_mode
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup
from peers.tools.doctor.needs import ASSUMED_PEERS, written_bytes_a_day
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY
from tests.lab.sizes.cases import Case
from tests.reference.results.table import Rows, table

_GPU_AND_MEMORY_GB = ((8, 16), (12, 32), (16, 64), (24, 64), (0, 32))
"""The PCs in the first table. The last one has no GPU."""
_SMALL_SERVER_BYTES = 2 * 10**9


def format_model_size(charter: Charter) -> str:
    """Return the model's parameters in billions, rounded down to a tenth so that a model of the stated size fits."""
    return f"{charter.model.parameters // 10**8 / 10} B"


def _format_daily_writes(written_bytes: int, *, uses_files: bool) -> str:
    """Return a day's disk writes to the nearest 10 GB, with a remark if the node keeps vectors in files."""
    written_gb = round(written_bytes, -10) // 10**9
    return f"{written_gb} GB with files" if uses_files else f"{written_gb} GB"


def format_writes_of_pc(charter: Charter, pc: PlannedPeer) -> str:
    uses_files = pc.needs(charter).placement != IN_MEMORY
    return _format_daily_writes(written_bytes_a_day(charter, pc), uses_files=uses_files)


@table("What a machine can train", "Predicted")
def largest_models() -> Rows:
    """Each cell gives the largest model that a PC can train in a [mode](../../guides/hardware.md), in billions of
    parameters, and its disk writes per day. The prediction assumes that all weights are trained with AdamW on home
    links, with sequences of 2,048 tokens and a vocabulary of 32,000. Larger models may fit if the node keeps vectors in
    files, but they are left out because that [wears an SSD](../../guides/hardware.md#system-memory). `tapestry doctor`
    makes the same calculation for your machine.

    `make lab NAME=sizes` and `make lab NAME=rung_sizes` check these formulas against PyTorch's memory tracker on fake
    tensors. They allow 1 GB for the GPU's driver, but nothing for fragmentation or a desktop.
    """
    yield "GPU", "memory", *get_args(MemoryMode)
    for gpu_gb, memory_gb in _GPU_AND_MEMORY_GB:
        pc = hypothetical_peer(gpu_gb, memory_gb)
        cells = dict.fromkeys(get_args(MemoryMode), "")
        for memory_mode, charter in largest_by_memory_mode(planned_llama_runs(), pc).items():
            assert charter is not None
            writes = format_writes_of_pc(charter, pc.with_memory_mode(memory_mode))
            cells[memory_mode] = f"**{format_model_size(charter)}**, {writes}"
        yield f"{gpu_gb} GB" if gpu_gb else "none", f"{memory_gb} GB", *cells.values()


@table("What a server needs", "Predicted")
def servers() -> Rows:
    """A server stores the model and helps to average it, so it needs no GPU. For each model, the first row holds
    everything in memory, and the second saves memory at the cost of more disk writes.
    """
    yield "parameters", "memory", "disk", "writes a day"
    run_peers = ASSUMED_PEERS.with_new_peer(trains=False, is_dialable=True)
    for model_name in ("a plain 1.0 B", "Llama-2-7B"):
        charter = Case(model_name, gpu_gb=0, memory_gb=0, memory_mode="lean").charter
        all_in_memory_bytes = needs_of(charter, TrainerSetup(has_trainer=False)).without_files_bytes
        for memory_bytes in (all_in_memory_bytes, _SMALL_SERVER_BYTES):
            setup = TrainerSetup(has_trainer=False, memory_bytes=memory_bytes)
            needs = needs_of(charter, setup)
            server = PeerInRun(charter=charter, run_peers=run_peers, is_dialable=True, setup=setup)
            written_bytes = server.daily(charter.training.round_seconds).written_bytes
            yield (
                f"{needs.parameters / 1e9:.1f} B",
                f"{math.ceil(memory_bytes / 1e9)} GB",
                f"{math.ceil(needs.disk_bytes / 1e9)} GB",
                _format_daily_writes(written_bytes, uses_files=needs.placement != IN_MEMORY),
            )
