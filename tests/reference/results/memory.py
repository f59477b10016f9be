"""Tables on the memory and disk that a model needs."""

from typing import get_args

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
from tests.reference.results.table import Rows, Source, read, table, verdict

_PCS = ((8, 16), (12, 32), (16, 64), (24, 64), (0, 32))
_SMALL_SERVER_BYTES = 2 * 10**9


def billions(run: Charter) -> str:
    """The model's parameters, rounded down so that the stated size fits."""
    return f"{run.model.parameters // 10**8 / 10} B"


@table("What a machine can train", "Predicted")
def machines() -> Rows:
    """Each cell gives the largest model that a PC can train in a [mode](../../guides/hardware.md), in billions of
    parameters, and its disk writes per day. The prediction assumes that all weights are trained with AdamW on home
    links, with sequences of 2,048 tokens and a vocabulary of 32,000. "With files" means that the node keeps vectors on
    disk because memory is short, which wears an SSD. `tapestry doctor` makes the same calculation for your machine.
    """
    yield "GPU", "memory", *get_args(MemoryMode)
    for gpu_gb, memory_gb in _PCS:
        pc = hypothetical_peer(gpu_gb, memory_gb)
        cells = dict.fromkeys(get_args(MemoryMode), "")
        for memory_mode, run in largest_by_memory_mode(planned_llama_runs(), pc).items():
            assert run is not None
            files = "" if pc.with_memory_mode(memory_mode).needs(run).placement == IN_MEMORY else " with files"
            written_gb = round(written_bytes_a_day(run, pc.with_memory_mode(memory_mode)), -10) // 10**9
            cells[memory_mode] = f"**{billions(run)}**, {written_gb} GB{files}"
        yield f"{gpu_gb} GB" if gpu_gb else "none", f"{memory_gb} GB", *cells.values()


@table("What a server needs", "Predicted")
def servers() -> Rows:
    """A server stores the model and helps to average it, so it needs no GPU. For each model, the first row holds
    everything in memory, and the second saves memory at the cost of more disk writes.
    """
    yield "parameters", "memory", "disk", "writes a day"
    run_peers = ASSUMED_PEERS.with_new_peer(trains=False, is_dialable=True)
    for like in ("a plain 1.0 B", "Llama-2-7B"):
        run = Case(like, 0, 0, "lean").charter
        for memory_bytes in (needs_of(run, TrainerSetup(has_trainer=False)).without_files_bytes, _SMALL_SERVER_BYTES):
            setup = TrainerSetup(has_trainer=False, memory_bytes=memory_bytes)
            needs = needs_of(run, setup)
            place = PeerInRun(charter=run, run_peers=run_peers, is_dialable=True, setup=setup)
            written_gb = round(place.daily(run.training.round_seconds).written_bytes, -10) // 10**9
            files = "" if needs.placement == IN_MEMORY else " with files"
            sizes = (f"{-(-size // 10**9)} GB" for size in (memory_bytes, needs.disk_bytes))
            yield f"{needs.parameters / 1e9:.1f} B", *sizes, f"{written_gb} GB{files}"


@table("Memory in each mode", "Predicted")
def tracked_rungs() -> Rows:
    """PyTorch's memory tracker counts the trainer's real step on fake tensors, and the table compares that count with
    the formula that `doctor` uses. The step processes two sequences of 2,048 tokens one at a time with activation
    checkpointing, so these figures are the minimum that works. Both GPU columns include 1 GB for the driver, but
    nothing for fragmentation or a desktop. Host tensors are weights, gradients and optimizer state, and the whole peer
    adds libraries, buffers and the node's vectors.
    """
    yield (
        *("model", "optimizer", "GPU, memory", "memory mode", "GPU: tracked", "predicted"),
        *("host tensors: tracked", "predicted", "whole peer: predicted", "fits"),
    )
    for case, row in zip(CASES, read("rungs/sizes.json")["rows"], strict=True):
        assert (case.like, case.optimizer, case.memory_mode) == (row["like"], row["optimizer"], row["rung"])
        needs = case.needs
        gpu_bytes = row["device"]["tracked_bytes"] + DRIVER_BYTES
        sizes = (gpu_bytes, needs.accelerator_bytes, row["host"]["tracked_bytes"], case.host_bytes, needs.memory_bytes)
        fits = gpu_bytes <= case.gpu_gb * 1e9 and case.planned.fit(case.charter) is not Fit.TOO_SMALL
        yield (
            *(case.like, "AdamW" if case.optimizer == "adamw" else "Muon", f"{case.gpu_gb}, {case.memory_gb} GB"),
            *(
                case.memory_mode,
                *(f"{size / 1e9:.1f} GB" if size else "" for size in sizes),
                "yes" if fits else "**no**",
            ),
        )
    yield Source("rungs/sizes.json")


@table("Memory in float32", "Predicted")
def sizes() -> Rows:
    """The float32 mode is counted in the same way, with AdamW, and with FSDP where a model needs several cards. The
    host memory is that of a peer without vectors on disk. Transfer times are ideal ones for eight peers at 100 Mbit/s
    with 2-bit updates.
    """
    name = "sizes.json"
    yield "parameters", "like", "GPU memory", "by the tracker", "memory", "disk", "wire time of all fragments"
    for row, tracked in zip(ROWS, read(name)["rows"], strict=True):
        needs = row.needs
        cards = f"{row.devices} x " * (row.devices > 1)
        gpus = (f"{cards}{n / 1e9:.1f} GB" for n in (needs.accelerator_bytes, tracked["tracked_bytes"] + DRIVER_BYTES))
        others = (f"{n / 1e9:.0f} GB" for n in (needs.memory_bytes, needs.disk_bytes))
        yield f"{row.parameters / 1e9:.1f} billion", row.like, *gpus, *others, f"{FRAGMENTS * needs.round_s(1e8):.0f} s"
    yield Source(name)


@table("A model four times the size of the card", "Simulated")
def small_card() -> Rows:
    """A whole peer trains a Llama of 48 layers on a simulated device that refuses any allocation beyond its memory. The
    peer chooses its own mode, commits two rounds and exports the model. This shows that the memory is sufficient, but
    says nothing about speed.
    """
    found = read(name := "rungs/simulated-device.json")
    yield "weights in bf16", "memory of the card", "memory mode", "training loss in each round"
    sizes = (format_size(found[key]) for key in ("weights_bytes", "card_bytes"))
    yield *sizes, found["rung"], ", ".join(f"{loss:.2f}" for loss in found["losses"])
    yield Source(name)


@table("Founding and export", "Measured")
def founding_memory() -> Rows:
    """Each command runs once on a model with the shape of Llama 3.2 1B, with checkpoints and exports in bfloat16. The
    peak counts anonymous and shared memory, but not file pages, because the kernel can drop those. Larger models have
    not been measured.
    """
    found = read(name := "rungs/founding.json")
    yield "command", "peak memory", "CPU time"
    for each in found["rows"]:
        yield f"`{each['command']}`", format_size(each["peak_bytes"]), f"{each['cpu_s']} s"
    whole, largest = (format_size(4 * found[key]) for key in ("parameters", "largest_tensor_elements"))
    yield f"In float32 the model has {whole}, and its largest tensor {largest}."
    yield Source(name)


@table("A billion parameters on a CPU", "Measured and predicted")
def billion() -> Rows:
    """A real server with `--memory-gb 2` and a real trainer with `--memory-gb 10` complete two rounds, at 32 tokens a
    step, and the model is then exported. Peaks cover all processes of a command and leave out the page cache. The run
    uses AdamW and has no outer momentum. The server stays below its prediction because its error-feedback buffer grows
    by one fragment a round, and is not yet complete.
    """
    document = read(name := "rungs/billion.json")
    yield "command", "peak memory", "predicted", "target", "in files", "written to disk", "CPU seconds"
    for command, used in document["commands"].items():
        planned = "", "", ""
        if "bar_bytes" in used:
            bar = f"{used['bar_bytes'] / 1e9:g} GB: {verdict(used['peak_bytes'] <= used['bar_bytes'])}"
            in_files = ", ".join(vector for vector, medium in used["placement"].items() if medium == "files")
            planned = f"{used['predicted_bytes'] / 1e9:.2f} GB", bar, in_files or "nothing"
        peak = f"{used['peak_bytes'] / 1e9:.2f} GB"
        written = f"{used['written_bytes'] / 1e9:.1f} GB"
        yield f"`{command}`", peak, *planned, written, f"{used['cpu_s']:.0f}"
    yield (
        f"The model has {document['parameters']:,} parameters, and travels as {document['codec']} in "
        f"{document['fragments']} fragments. The trainer took the {document['rung']} rung."
    )
    stages = "; ".join(f"{stage} {seconds:.0f}" for stage, seconds in document["seconds"].items())
    yield f"Seconds of the stages: {stages}."
    yield Source(name)
