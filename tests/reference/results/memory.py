"""Result tables on a model's memory and disk. Each docstring is printed with its table, as `table.py` explains.

The result files are older than the term *memory mode*, for which their keys and folder say `rung`.
"""

import math
from typing import Any, get_args

from peers.founding.default_model import planned_llama_runs
from peers.machine.accelerator import MemoryMode
from peers.machine.comparison import Fit
from peers.machine.daily import PeerInRun
from peers.machine.fit import hypothetical_peer, largest_by_memory_mode
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.terminal.figures import format_size
from peers.tools.doctor.needs import ASSUMED_PEERS, written_bytes_a_day
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY
from tests.lab.sizes.cases import CASES, Case
from tests.lab.sizes.rows import FRAGMENTS, ROWS
from tests.reference.results.table import Rows, Source, format_gb, format_verdict, read, table

_GPU_AND_MEMORY_GB = ((8, 16), (12, 32), (16, 64), (24, 64), (0, 32))
"""The PCs in the first table. The last one has no GPU."""
_SMALL_SERVER_BYTES = 2 * 10**9
_FLOAT32_BYTES = 4


def format_model_size(charter: Charter) -> str:
    """Return the model's parameters in billions, rounded down to a tenth so that a model of the stated size fits."""
    return f"{charter.model.parameters // 10**8 / 10} B"


def _format_daily_writes(written_bytes: int, *, uses_files: bool) -> str:
    """Return a day's disk writes to the nearest 10 GB, with a remark if the node keeps vectors in files."""
    written_gb = round(written_bytes, -10) // 10**9
    return f"{written_gb} GB with files" if uses_files else f"{written_gb} GB"


@table("What a machine can train", "Predicted")
def largest_models() -> Rows:
    """Each cell gives the largest model that a PC can train in a [mode](../../guides/hardware.md), in billions of
    parameters, and its disk writes per day. The prediction assumes that all weights are trained with AdamW on home
    links, with sequences of 2,048 tokens and a vocabulary of 32,000. Larger models may fit if the node keeps vectors in
    files, but they are left out because that [wears an SSD](../../guides/hardware.md#system-memory). `tapestry doctor`
    makes the same calculation for your machine.
    """
    yield "GPU", "memory", *get_args(MemoryMode)
    for gpu_gb, memory_gb in _GPU_AND_MEMORY_GB:
        pc = hypothetical_peer(gpu_gb, memory_gb)
        cells = dict.fromkeys(get_args(MemoryMode), "")
        for memory_mode, charter in largest_by_memory_mode(planned_llama_runs(), pc).items():
            assert charter is not None
            pc_in_mode = pc.with_memory_mode(memory_mode)
            uses_files = pc_in_mode.needs(charter).placement != IN_MEMORY
            writes = _format_daily_writes(written_bytes_a_day(charter, pc_in_mode), uses_files=uses_files)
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


@table("Memory in each mode", "Predicted")
def memory_by_mode() -> Rows:
    """PyTorch's memory tracker counts the trainer's real step on fake tensors, and the table compares that count with
    the formula that `doctor` uses. The step processes two sequences of 2,048 tokens one at a time with activation
    checkpointing, so these figures are the minimum that works. Both GPU columns include 1 GB for the driver, but
    nothing for fragmentation or a desktop. Host tensors are weights, gradients and optimizer state, and the whole peer
    adds libraries, buffers and the node's vectors.
    """
    gpu_titles = "GPU: tracked", "predicted"
    host_titles = "host tensors: tracked", "predicted", "whole peer: predicted"
    yield "model", "optimizer", "GPU, memory", "memory mode", *gpu_titles, *host_titles, "fits"
    for case, row in zip(CASES, read("rungs/sizes.json")["rows"], strict=True):
        assert (case.like, case.optimizer, case.memory_mode) == (row["like"], row["optimizer"], row["rung"])
        needs = case.needs
        gpu_bytes = row["device"]["tracked_bytes"] + DRIVER_BYTES
        sizes = (gpu_bytes, needs.accelerator_bytes, row["host"]["tracked_bytes"], case.host_bytes, needs.memory_bytes)
        size_cells = [format_gb(size) if size else "" for size in sizes]
        fits = gpu_bytes <= case.gpu_gb * 1e9 and case.planned.fit(case.charter) is not Fit.TOO_SMALL
        yield (
            case.like,
            "AdamW" if case.optimizer == "adamw" else "Muon",
            f"{case.gpu_gb}, {case.memory_gb} GB",
            case.memory_mode,
            *size_cells,
            "yes" if fits else "**no**",
        )
    yield Source("rungs/sizes.json")


@table("Memory in float32", "Predicted")
def memory_in_float32() -> Rows:
    """The float32 mode is counted in the same way, with AdamW, and with FSDP where a model needs several cards. The
    host memory is that of a peer without vectors on disk. Transfer times are ideal ones for eight peers at 100 Mbit/s
    with 2-bit updates.
    """
    name = "sizes.json"
    yield "parameters", "like", "GPU memory", "by the tracker", "memory", "disk", "wire time of all fragments"
    for row, tracked in zip(ROWS, read(name)["rows"], strict=True):
        needs = row.needs
        card_count = f"{row.devices} x " if row.devices > 1 else ""
        yield (
            f"{row.parameters / 1e9:.1f} billion",
            row.like,
            card_count + format_gb(needs.accelerator_bytes),
            card_count + format_gb(tracked["tracked_bytes"] + DRIVER_BYTES),
            format_gb(needs.memory_bytes, decimals=0),
            format_gb(needs.disk_bytes, decimals=0),
            f"{FRAGMENTS * needs.round_s(link_bps=100e6):.0f} s",
        )
    yield Source(name)


@table("A model four times the size of the card", "Simulated")
def small_card() -> Rows:
    """A whole peer trains a Llama of 48 layers on a simulated device that refuses any allocation beyond its memory. The
    peer chooses its own mode, commits two rounds and exports the model. This shows that the memory is sufficient, but
    says nothing about speed.
    """
    name = "rungs/simulated-device.json"
    run = read(name)
    losses = ", ".join(f"{loss:.2f}" for loss in run["losses"])
    yield "weights in bf16", "memory of the card", "memory mode", "training loss in each round"
    yield format_size(run["weights_bytes"]), format_size(run["card_bytes"]), run["rung"], losses
    yield Source(name)


@table("Founding and export", "Measured")
def founding_memory() -> Rows:
    """Each command runs once on a model with the shape of Llama 3.2 1B, with checkpoints and exports in bfloat16. The
    peak counts anonymous and shared memory, but not file pages, because the kernel can drop those. Larger models have
    not been measured.
    """
    name = "rungs/founding.json"
    document = read(name)

    yield "command", "peak memory", "CPU time"
    for row in document["rows"]:
        yield f"`{row['command']}`", format_size(row["peak_bytes"]), f"{row['cpu_s']} s"

    model_size = format_size(_FLOAT32_BYTES * document["parameters"])
    tensor_size = format_size(_FLOAT32_BYTES * document["largest_tensor_elements"])
    yield f"In float32 the model has {model_size}, and its largest tensor {tensor_size}."
    yield Source(name)


def _format_plan_cells(usage: Any) -> tuple[str, str, str]:
    """Return a command's predicted memory, its target, and the vectors that it keeps in files, if it has a target."""
    if "bar_bytes" not in usage:
        return "", "", ""
    verdict = format_verdict(usage["peak_bytes"] <= usage["bar_bytes"])
    vectors_in_files = [vector for vector, medium in usage["placement"].items() if medium == "files"]
    return (
        format_gb(usage["predicted_bytes"], decimals=2),
        f"{usage['bar_bytes'] / 1e9:g} GB: {verdict}",
        ", ".join(vectors_in_files) or "nothing",
    )


@table("A billion parameters on a CPU", "Measured and predicted")
def billion_on_a_cpu() -> Rows:
    """A real server with `--memory-gb 2` and a real trainer with `--memory-gb 10` complete two rounds, at 32 tokens a
    step, and the model is then exported. Peaks cover all processes of a command and leave out the page cache. The run
    uses AdamW and has no outer momentum. The server stays below its prediction because its error-feedback buffer grows
    by one fragment a round, and is not yet complete.
    """
    name = "rungs/billion.json"
    document = read(name)

    yield "command", "peak memory", "predicted", "target", "in files", "written to disk", "CPU seconds"
    for command, usage in document["commands"].items():
        yield (
            f"`{command}`",
            format_gb(usage["peak_bytes"], decimals=2),
            *_format_plan_cells(usage),
            format_gb(usage["written_bytes"]),
            f"{usage['cpu_s']:.0f}",
        )

    yield (
        f"The model has {document['parameters']:,} parameters, and travels as {document['codec']} in "
        f"{document['fragments']} fragments. The trainer chose the {document['rung']} memory mode."
    )
    stages = "; ".join(f"{stage} {seconds:.0f}" for stage, seconds in document["seconds"].items())
    yield f"Seconds of the stages: {stages}."
    yield Source(name)
