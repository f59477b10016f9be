"""Result tables on the built-in trainer. Each docstring is printed with its table, as `table.py` explains.

The result files are older than the term *memory mode*, for which their keys and folder say `rung`.
"""

from statistics import median
from typing import Any

from benchmarks.report import with_quartiles
from tests.lab.gpu import predicted
from tests.lab.sizes.rows import LENGTH, MODELS
from tests.paths import RESULTS
from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table

_TARGET_SHARE_OF_BARE_LOOP = 0.97
_MAX_START_RATIO = 1.5


def _select_same_run_and_card(estimates: list[Any], reference: Any) -> list[Any]:
    return [
        estimate
        for estimate in estimates
        if estimate["run"] == reference["run"] and estimate["card"] == reference["card"]
    ]


def _format_share_of_peak(estimate: Any) -> str:
    """Return the share of a card's peak speed, as a range from without to with the help of its L2 cache."""
    return f"{100 * estimate['of_peak']:.1f} to {100 * estimate['of_peak_with_cache']:.1f} %"


def _compute_slowdown(chosen: Any, estimates: list[Any]) -> float:
    """Return the largest share by which the chosen mode is slower than another, with or without the L2 cache."""
    slowdowns = []
    for alternative in _select_same_run_and_card(estimates, chosen):
        for key in ("of_peak", "of_peak_with_cache"):
            slowdowns.append(1 - chosen[key] / alternative[key])
    return max(slowdowns)


def _compare_with_target(estimate: Any, target_share: float) -> str:
    """Return a note on whether a run meets its target, and on where the time of its step goes."""
    step_s = sum(estimate["seconds"].values())
    time_shares = ", ".join(f"{part} {100 * seconds / step_s:.0f} %" for part, seconds in estimate["seconds"].items())
    return (
        f"The {estimate['run']} run's target of {format_percent(target_share, decimals=0)} on an {estimate['card']} is "
        f"{format_verdict(estimate['of_peak'] >= target_share)}. "
        f"The step's time: {time_shares}."
    )


@table("Speed on gaming GPUs", "Predicted")
def cuda_speeds() -> Rows:
    """**No real GPU has run Tapestry**, so expect these speeds to be off by a fifth. They are calculated from the
    kernels of a compiled training step, traced on fake CUDA tensors. The default run has 514 million parameters and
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
    name = "rungs/cuda.json"
    document = read(name)
    targets = document["bars"]
    chosen_estimates = [estimate for estimate in document["speeds"] if estimate["is_chosen"]]

    yield "run", "card", "chosen mode", "micro-batch", "GB", "tokens/s", "of the peak", "behind the fastest mode"
    for estimate in chosen_estimates:
        micro_batch = str(estimate["micro_batch"])
        if estimate["is_checkpointed"]:
            micro_batch += ", checkpointed"
        slowdown = _compute_slowdown(estimate, document["speeds"])
        yield (
            estimate["run"],
            estimate["card"],
            estimate["rung"],
            micro_batch,
            f"{estimate['peak_bytes'] / 1e9:.1f}",
            f"{round(estimate['tokens_per_s'], -2):,}",
            _format_share_of_peak(estimate),
            f"{format_percent(slowdown)}: {format_verdict(slowdown <= targets['slower'])}",
        )

    for estimate in chosen_estimates:
        if estimate["card"] == "RTX 4090":
            yield _compare_with_target(estimate, target_share=targets["of_peak"][estimate["run"]])

    shares_by_micro_batch = "; ".join(
        f"{_format_share_of_peak(estimate)} with {estimate['micro_batch']}" for estimate in document["micro_batches"]
    )
    yield f"The default run on that card, by sequences in a micro-batch: {shares_by_micro_batch}."
    yield Source(name)


@table("Speed of the memory modes", "Predicted")
def memory_mode_speeds() -> Rows:
    """This simpler estimate compares the modes on larger models, wherever they fit the card. Activation checkpointing
    and streaming both add a second forward pass. Streaming also copies 8 bytes per parameter in each pass, which
    overlaps with computing if the memory is pinned, and 14 bytes in each optimizer step, which does not. The
    optimizer's own arithmetic is left out, although it matters for small batches and for Muon. `tapestry bench device`
    measures the real speeds on your card.
    """
    yield "model", "memory mode", "operations a step", "GB over PCIe", "predicted seconds", "predicted tokens/s"
    step_tokens = predicted.SEQUENCES * LENGTH
    for model_name in ("Llama-3.2-1B", "Llama-3.2-3B", "Llama-2-7B"):
        model = MODELS[model_name]
        step_by_mode = {
            "float32 or lean": predicted.resident(model, uses_checkpointing=False),
            "the same with activation checkpointing": predicted.resident(model, uses_checkpointing=True),
            "streamed": predicted.streamed(model),
        }
        for memory_mode, step in step_by_mode.items():
            yield (
                model_name,
                memory_mode,
                f"{step.operations / 1e15:.2f} x 10¹⁵",
                f"{step.copied_bytes / 1e9:.0f}",
                f"{step.seconds:.0f}",
                f"{round(step_tokens / step.seconds, -1):,.0f}",
            )

    tflops = predicted.OPERATIONS_PER_S / 1e12
    copied_gb_per_s = predicted.COPIED_BYTES_PER_S / 1e9
    yield f"The card is assumed to compute {tflops:.0f} TFLOP/s, and to copy {copied_gb_per_s:.0f} GB/s."
    yield f"A step has {predicted.SEQUENCES} sequences of {LENGTH:,} tokens, and a pass has {predicted.IN_A_PASSAGE}."


def _compare_with_float32(name: str) -> Rows:
    """Yield the loss of each case in float32, and below it the share of that improvement that other modes achieve."""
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
    idle_updates = []
    for case in document["cases"]:
        float32, *other_modes = case["rows"]
        size = f"{case['steps']} x {case['step_tokens']:,}"
        yield case["name"], size, float32["rung"], f"{case['before']:.3f} to {float32['loss']:.3f}", "", "", ""
        for row in other_modes:
            shares = format_percent(row["share"]), format_percent(row["share_after_first_round"])
            yield "", "", row["rung"], f"{row['loss']:.3f}", *shares, format_verdict(row["share"] >= document["bar"])
        idle_updates.extend(row["largest_update"] for row in case["rows"] if "largest_update" in row)

    if idle_updates:
        no_steps = max(update["no_steps"] for update in idle_updates)
        zero_rate = max(update["zero_rate"] for update in idle_updates)
        yield f"An update's largest element is {no_steps:g} after no step, and {zero_rate:g} at a rate of zero."
    yield Source(name)


@table("Quality of the memory modes", "Measured")
def memory_mode_quality() -> Rows:
    """The modes that save memory should achieve at least 95 % of float32's fall in held-out loss on the same batches. A
    single trainer on a CPU trains a new Llama of 0.5 million parameters or continues pythia-14m, with one seed and
    without quantising its updates. Because the first round's gain is the easiest, a second column counts only the fall
    after it. `plain bf16` is a control without the lean mode's correction, and is expected to miss the target.
    """
    return _compare_with_float32("rungs/quality.json")


@table("A residual stream in bf16", "Measured")
def residual_quality() -> Rows:
    """On NVIDIA cards, compiled passes keep the residual stream in bf16. This table repeats the comparison above for
    that choice, and adds deep models because rounding errors accumulate over the layers. It runs with one seed on a
    CPU, which rounds the stream more often than the compiled passes do.
    """
    return _compare_with_float32("rungs/residual.json")


@table("Overhead of the built-in trainer", "Measured")
def trainer_overhead() -> Rows:
    """The built-in trainer takes turns with a bare compiled loop that has the same model, optimizer and gradient
    clipping. The trainer's time also includes scoring held-out text, checking gradients and handing over updates. Wall
    time varies widely when the load exceeds the number of cores, so CPU time is the more reliable row.
    """
    document = read("train.json")
    trainer, bare_loop = document["results"]

    yield (
        "time",
        "built-in trainer, tokens/s",
        "bare loop, tokens/s",
        "share",
        f"target: {_TARGET_SHARE_OF_BARE_LOOP:.0%}",
    )
    for clock, speed_key, key_suffix in (("wall", "tokens_per_s", ""), ("CPU", "tokens_per_cpu_s", "_by_cpu")):
        yield (
            clock,
            f"{trainer[speed_key]:,.0f}",
            f"{bare_loop[speed_key]:,.0f}",
            with_quartiles(document[f"shares{key_suffix}"]),
            format_verdict(document[f"share_of_plain{key_suffix}"] >= _TARGET_SHARE_OF_BARE_LOOP),
        )

    time_shares = ", ".join(f"{activity} {share:.1%}" for activity, share in document["time"].items())
    yield f"The trainer's time: {time_shares}."
    yield f"{document['parameters'] / 1e6:.1f} M parameters, {document['pairs']} pairs of {document['steps']} steps."
    yield Source("train.json", "OMP_NUM_THREADS=1 tapestry bench train")


@table("Making way for a game", "Simulated")
def game() -> Rows:
    """A real peer trains on a simulated card and driver, until another program asks for half of the card's memory or
    for its computing time. The peer should release the card within ten seconds, and resume when the program ends. No
    real game has been tried.
    """
    name = "rungs/game.json"
    run = read(name)
    yield "the game needs", "seconds until it is served", "seconds from its end to a counted update"
    for resource in ("memory", "time"):
        timings = run[f"game_wants_{resource}"]
        yield resource, timings["served_s"], timings["counts_again_s"]
    yield Source(name)


@table("The background service", "Measured")
def service() -> Rows:
    """A new user installs Tapestry as a service in a minimal Debian container, and the peer must then recover from each
    disruption by itself. The test uses Debian's Python and a local CPU build of PyTorch, so it does not cover uv's
    downloads of either.
    """
    name = "systems/service.json"
    seconds_by_disruption = read(name)["seconds_to_two_counted_rounds_after"]
    yield "after", "seconds until two rounds have counted"
    yield from seconds_by_disruption.items()
    yield Source(name)


@table("Two commands on two hosts", "Measured")
def two_commands() -> Rows:
    """The README's `start` and `join` run from the installed package on two emulated hosts, with a CPU core and a link
    of 20 Mbit/s each. The second host is behind NAT. The model was downloaded beforehand, and the text is Python's
    documentation. The lines are counted at 80 columns, and include the live display.
    """
    name = "systems/start.json"
    run = read(name)["run"]
    lines = run["lines_before_first_round"]
    yield "figure", "result"
    yield "model and text", f"{run['model']}, {run['text_bytes'] / 1000:.0f} kB"
    yield "answers typed", run["answers"]
    yield "lines at the first round", f"{lines['start']} of `start`, {lines['join']} of `join`"
    yield "seconds to the invite, and to the end", f"{run['seconds_to_invite']} and {run['seconds']}"
    yield "rounds with updates of both", f"{run['rounds_with_both']} of {run['rounds']}"
    yield "final models", "equal" if run["models_are_equal"] else "different"
    yield "loss on other modules' documentation", f"{run['loss_before']:.3f} before, {run['loss_after']:.3f} after"
    yield Source(name)


@table("From `join` to the first step", "Measured")
def first_step() -> Rows:
    """A volunteer with default settings joins a server on loopback, in turns with a bare script that loads the same
    model from the disk and makes one step on a batch of the same size. The target is at most 1.5 times the script's
    time. The seconds are medians, with their ranges. On the busy machine, another program computes on each core.

    The first step is not the end of the start: the trainer then scores the Shared Base, which the script does not, so
    the table also has the second step. After 15 seconds the trainer has a low priority, and then gets little of a busy
    machine. The script computes on both cores. The volunteer allocates its memory on both, and computes on one.

    Both spend seconds on fresh pages of memory, whose cost on this virtual machine varies severalfold between starts.
    """
    names = ("systems/first-step.json", "systems/first-step-busy.json", "systems/first-step-135m.json")
    starts = {
        "new": "empty state folder",
        "again": "second start",
        "cached": "model in the cache",
        "adopted": "`--adopt FOLDER`",
    }

    def format_seconds(row: Any) -> str:
        least_s, most_s = row["spread"]["first_step_s"]
        return f"{row['first_step_s']:.1f} ({least_s:.1f} to {most_s:.1f})"

    yield "model", "machine", "start", "bare script, s", "first step, s", "ratio", "target", "second step, s"
    for result in map(read, names):
        bare = result["rows"].pop("bare")
        for start, row in result["rows"].items():
            yield (
                result["model"].split("/")[-1],
                "busy" if result["busy"] else "quiet",
                starts[start],
                format_seconds(bare),
                format_seconds(row),
                f"{row['ratio']:.2f}",
                format_verdict(row["ratio"] <= _MAX_START_RATIO),
                f"{row['second_step_s']:.1f}" if "second_step_s" in row else "",
            )
    yield from map(Source, names)


@table("How soon the screens are true", "Measured")
def screens() -> Rows:
    """Four peers train a tiny model in rounds of three seconds. The table has the seconds until each screen shows the
    true counts, or in the last row, says that the run has stalled.
    """
    name = "systems/counts.json"
    situations = read(name)["seconds_until_true"]
    columns = ("join", "status", "watch", "dashboard", "page")
    yield "after", *(f"`{column}`" for column in columns)
    for situation in ("one killed, one paused", "no peer left"):
        seconds = {screen: "never" if value is None else value for screen, value in situations[situation].items()}
        yield situation, *(seconds.get(column, "") for column in columns)
    yield Source(name)


@table("A fresh installation", "Measured")
def installation() -> Rows:
    """The README's install line gives users the newest libraries that Tapestry allows. This test installs that way from
    a local git URL, runs the README's consortium example at its printed size, and then runs the training tests.
    """
    name = "systems/install.json"
    document = read(name)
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


def _windows_kernel_rows(kernels: Any) -> Rows:
    cases = kernels["cases"]
    yield "kernel cases with Linux's bits, with and without AVX2", f"{cases - len(kernels['different'])} of {cases}"


def _windows_test_rows(tests: Any) -> Rows:
    failed = tests["failures"] + tests["errors"]
    passed = tests["tests"] - tests["skipped"] - failed
    yield "tests", f"{passed} passed, {failed} failed, {tests['skipped']} skipped"


def _windows_device_rows(device: Any) -> Rows:
    checks = len(device["checks"])
    yield "checks of `gpu.cmd` that pass on the CPU", f"{checks - len(device['failed'])} of {checks}"


def _windows_service_rows(service: Any) -> Rows:
    for bar, is_met in service["bars"].items():
        yield f"the service, with a game: {bar}", format_verdict(is_met)


def _windows_run_rows(run: Any) -> Rows:
    resume_s = [kill["seconds_to_count"] for kill in run["kills"]]
    early_kills = sum("seconds_into_next_start" in kill for kill in run["kills"])
    for name, peer in run["peers"].items():
        rounds = peer["rounds_since_first_counted"]
        counted = f"{peer['counted_rounds']} of {rounds} ({100 * peer['counted_rounds'] / rounds:.0f} %)"
        yield f"rounds of {name}", f"committed {peer['committed_rounds']}; its update counted in {counted}"
    yield "kills", f"{len(resume_s)} during rounds, and {early_kills} more during a start"
    reboots = sum(kill["wine_rebooted"] for kill in run["kills"])
    yield "kills after which Wine kept dead sockets, and was restarted", str(reboots)
    yield (
        "from a new start to a counted update",
        f"{median(resume_s):.0f} s ({min(resume_s):.0f} to {max(resume_s):.0f})",
    )
    yield "from the server's restart to a round of all peers", f"{run['server_restart']['seconds_to_count_all']:.0f} s"
    for bar, is_met in run["bars"].items():
        yield bar, format_verdict(is_met)


@table("Windows under Wine", "Measured")
def windows() -> Rows:
    """uv installs the Windows wheel under Wine, without a compiler or git. In the part `run`, two Windows peers and two
    Linux peers train a tiny model on the CPU. A program holds one Windows peer's files open for 0.5 s at a time, as a
    virus scanner would, and the other peer is killed at random moments. No real Windows PC has run this.

    The logs begin nearly full, so that they rotate at their real limit. Wine cannot close a console or sign out, so the
    lab calls the peer's handlers as Windows would. A peer's share of rounds includes the time after each kill, in which
    it imports torch again. A file that stays held for five seconds can stop the peer, which then names the remedy.
    """
    rows_by_part = {
        "kernels": _windows_kernel_rows,
        "tests": _windows_test_rows,
        "gpu": _windows_device_rows,
        "service": _windows_service_rows,
        "run": _windows_run_rows,
    }
    yield "figure", "result"
    for part, rows_of in rows_by_part.items():
        name = f"systems/windows/{part}.json"
        if (RESULTS / name).exists():
            yield from rows_of(read(name))
            yield Source(name)
        else:
            yield f"No result is committed for the part `{part}`."
