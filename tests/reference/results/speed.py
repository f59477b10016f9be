"""Tables on the speed and quality of the built-in trainer."""

from typing import Any

from benchmarks.report import with_quartiles
from tests.lab.gpu import predicted as speeds
from tests.lab.sizes.rows import LENGTH, MODELS
from tests.reference.results.table import RESULTS_LINK, Rows, Source, read, table, verdict

_TRAIN_BAR = 0.97


@table("Speed on gaming GPUs", "Predicted")
def cuda_speeds() -> Rows:
    """**No real GPU has run Tapestry**, so expect these speeds to be off by a fifth. They are calculated from the
    kernels of a compiled training step, traced on fake CUDA tensors. The default run has 518 million parameters and
    uses Muon. The last column checks that the trainer never chooses a mode more than 5 % slower than another that fits.

    The calculation makes these assumptions:

    - A kernel takes the time of its arithmetic or its memory traffic, whichever is longer, and at least 3 microseconds.
    - Matrix products reach 90 % of the card's peak, attention 75 %, and memory 85 % of its bandwidth.
    - In the higher figure of a range, operands that fit the L2 cache move three times as fast. Tokens per second and
      the targets use the lower figure.
    - Counts for two and three layers are scaled to the full depth, which understates the memory of single sequences in
      float32.
    - Each sequence is one document of 2,048 tokens. Rounds, Python's overhead and fragmentation are left out.
    """
    document = read(name := "rungs/cuda.json")
    speeds = document["speeds"]
    bars = document["bars"]
    shares = ("of_peak", "of_peak_with_cache")

    def among(rows: Any, like: Any) -> list[Any]:
        return [one for one in rows if (one["run"], one["card"]) == (like["run"], like["card"])]

    def of_peak(one: Any) -> str:
        return " to ".join(f"{100 * one[share]:.1f}" for share in shares) + " %"

    yield "run", "card", "chosen mode", "micro-batch", "GB", "tokens/s", "of the peak", "behind the fastest mode"
    for one in (chosen := [one for one in speeds if one["is_chosen"]]):
        behind = max(1 - one[share] / other[share] for other in among(speeds, one) for share in shares)
        passes = f"{one['micro_batch']}{', checkpointed' * one['is_checkpointed']}"
        figures = f"{one['peak_bytes'] / 1e9:.1f}", f"{round(one['tokens_per_s'], -2):,}", of_peak(one)
        judged = f"{100 * behind:.1f} %: {verdict(behind <= bars['slower'])}"
        yield one["run"], one["card"], one["rung"], passes, *figures, judged
    for before in (baseline := read("rungs/cuda-baseline.json"))["speeds"]:
        (one,), bar = among(chosen, before), bars["of_peak"][before["run"]]
        parts = (f"{part} {100 * each / sum(one['seconds'].values()):.0f} %" for part, each in one["seconds"].items())
        yield (
            f"The {one['run']} run's target of {100 * bar:.0f} % on an {one['card']} is "
            f"{verdict(one['of_peak'] >= bar)}. The baseline reaches {of_peak(before)}. "
            f"The step's time: {', '.join(parts)}."
        )
    sizes = (f"{of_peak(one)} with {one['micro_batch']}" for one in document["micro_batches"])
    yield f"The default run on that card, by sequences in a micro-batch: {'; '.join(sizes)}."
    link = f"[The baseline]({RESULTS_LINK}/rungs/cuda-baseline.json)"
    yield f"{link} is commit `{baseline['commit']}`, which compiles one graph with an unfused loss."
    yield "It was predicted with release 0.10's lab (`python -m tests.lab.cuda --baseline`) and an older PyTorch."
    yield Source(name)


@table("Speed of the memory modes", "Predicted")
def rung_speeds() -> Rows:
    """This simpler estimate compares the modes on larger models, wherever they fit the card. Activation checkpointing
    and streaming both add a second forward pass. Streaming also copies 8 bytes per parameter in each pass, which
    overlaps with computing if the memory is pinned, and 14 bytes in each optimizer step, which does not. The
    optimizer's own arithmetic is left out, although it matters for small batches and for Muon. `tapestry bench device`
    measures the real speeds on your card.
    """
    yield "model", "memory mode", "operations a step", "GB over PCIe", "predicted seconds", "predicted tokens/s"
    for row in (MODELS[name] for name in ("Llama-3.2-1B", "Llama-3.2-3B", "Llama-2-7B")):
        for memory_mode, step in (
            ("float32 or lean", speeds.resident(row, uses_checkpointing=False)),
            ("the same with activation checkpointing", speeds.resident(row, uses_checkpointing=True)),
            ("streamed", speeds.streamed(row)),
        ):
            work = f"{step.operations / 1e15:.2f} x 10¹⁵", f"{step.copied_bytes / 1e9:.0f}", f"{step.seconds:.0f}"
            yield row.like, memory_mode, *work, f"{round(speeds.SEQUENCES * LENGTH / step.seconds, -1):,.0f}"
    tflops = speeds.OPERATIONS_PER_S / 1e12
    gb_s = speeds.COPIED_BYTES_PER_S / 1e9
    yield f"The card is assumed to compute {tflops:.0f} TFLOP/s, and to copy {gb_s:.0f} GB/s."
    yield f"A step has {speeds.SEQUENCES} sequences of {LENGTH:,} tokens, and a pass has {speeds.IN_A_PASSAGE}."


def _quality(name: str) -> Rows:
    document = read(name)
    yield (
        "case",
        "steps x tokens",
        "memory mode",
        "held-out loss",
        "share of float32's fall",
        "after the first round",
        "target",
    )
    for case in document["cases"]:
        plain, *others = case["rows"]
        size = f"{case['steps']} x {case['step_tokens']:,}"
        yield case["name"], size, plain["rung"], f"{case['before']:.3f} to {plain['loss']:.3f}", "", "", ""
        for row in others:
            shares = (f"{100 * row[field]:.1f} %" for field in ("share", "share_after_first_round"))
            yield "", "", row["rung"], f"{row['loss']:.3f}", *shares, verdict(row["share"] >= document["bar"])
    if idle := [row["largest_update"] for case in document["cases"] for row in case["rows"] if "largest_update" in row]:
        no_steps, zero_rate = (max(each[field] for each in idle) for field in ("no_steps", "zero_rate"))
        yield f"An update's largest element is {no_steps:g} after no step, and {zero_rate:g} at a rate of zero."
    yield Source(name)


@table("Quality of the memory modes", "Measured")
def rung_quality() -> Rows:
    """The modes that save memory should achieve at least 95 % of float32's fall in held-out loss on the same batches. A
    single trainer on a CPU trains a new Llama of 0.5 million parameters or continues pythia-14m, with one seed and
    without quantising its updates. Because the first round's gain is the easiest, a second column counts only the fall
    after it. `plain bf16` is a control without the lean mode's correction, and is expected to miss the target.
    """
    return _quality("rungs/quality.json")


@table("A residual stream in bf16", "Measured")
def residual_quality() -> Rows:
    """On NVIDIA cards, compiled passes keep the residual stream in bf16. This table repeats the comparison above for
    that choice, and adds deep models because rounding errors accumulate over the layers. It runs with one seed on a
    CPU, which rounds the stream more often than the compiled passes do.
    """
    return _quality("rungs/residual.json")


@table("Overhead of the built-in trainer", "Measured")
def train() -> Rows:
    """The built-in trainer takes turns with a bare compiled loop that has the same model, optimizer and gradient
    clipping. The trainer's time also includes scoring held-out text, checking gradients and handing over updates. Wall
    time varies widely when the load exceeds the number of cores, so CPU time is the more reliable row.
    """
    made = read("train.json")
    ours, bare = made["results"]
    yield "time", "built-in trainer, tokens/s", "bare loop, tokens/s", "share", f"target: {_TRAIN_BAR:.0%}"
    for name, pace, of in (("wall", "tokens_per_s", ""), ("CPU", "tokens_per_cpu_s", "_by_cpu")):
        judged = verdict(made[f"share_of_plain{of}"] >= _TRAIN_BAR)
        yield name, f"{ours[pace]:,.0f}", f"{bare[pace]:,.0f}", with_quartiles(made[f"shares{of}"]), judged
    yield "The trainer's time: " + ", ".join(f"{name} {share:.1%}" for name, share in made["time"].items()) + "."
    sizes = f"{made['parameters'] / 1e6:.1f} M parameters, {made['pairs']} pairs of {made['steps']} steps"
    yield f"{sizes}."
    yield Source("train.json", "OMP_NUM_THREADS=1 tapestry bench train")


@table("Making way for a game", "Simulated")
def game() -> Rows:
    """A real peer trains on a simulated card and driver, until another program asks for half of the card's memory or
    for its computing time. The peer should release the card within ten seconds, and resume when the program ends. No
    real game has been tried.
    """
    run = read(name := "rungs/game.json")
    yield "the game needs", "seconds until it is served", "seconds from its end to a counted update"
    for need in ("memory", "time"):
        yield need, run[f"game_wants_{need}"]["served_s"], run[f"game_wants_{need}"]["counts_again_s"]
    yield Source(name)


@table("The background service", "Measured")
def service() -> Rows:
    """A new user installs Tapestry as a service in a minimal Debian container, and the peer must then recover from each
    disruption by itself. The test uses Debian's Python and a local CPU build of PyTorch, so it does not cover uv's
    downloads of either.
    """
    yield "after", "seconds until two rounds have counted"
    yield from read(name := "systems/service.json")["seconds_to_two_counted_rounds_after"].items()
    yield Source(name)


@table("A fresh installation", "Measured")
def installation() -> Rows:
    """The README's install line gives users the newest libraries that Tapestry allows. This test installs that way from
    a local git URL, runs the README's consortium example at its printed size, and then runs the training tests.
    """
    document = read(name := "systems/install.json")
    run = document["run"]
    tests = document["tests"]
    versions = document["versions"]
    failed = tests["failures"] + tests["errors"]
    passed = tests["tests"] - tests["skipped"] - failed
    yield "figure", "result"
    yield "libraries", ", ".join(f"{library} {version}" for library, version in versions.items())
    yield "rounds of the example", f"{run['rounds']} in {run['seconds'] / 60:.0f} min, with {run['forks']} forks"
    yield "held-out loss", f"{run['loss_before']:.3f} before, {run['loss_after']:.3f} after"
    yield "training tests", f"{passed} passed, {failed} failed, {tests['skipped']} skipped"
    if "--torch-backend" not in document["install_line"]:
        yield "PyTorch's index could not be reached, so `--torch-backend auto` was left out and torch came from PyPI."
    yield Source(name)
