"""Result tables on the built-in trainer. Each docstring is printed with its table, as `table.py` explains.

The result files are older than the term *memory mode*, for which their keys and folder say `rung`.
"""

from typing import Any

from tests.lab.gpu import predicted
from tests.lab.sizes.rows import LENGTH, MODELS
from tests.reference.results.table import Rows, Source, format_percent, read, table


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


def _describe_step_time(estimate: Any) -> str:
    """Return a note on where the time of a run's step goes."""
    step_s = sum(estimate["seconds"].values())
    time_shares = ", ".join(f"{part} {100 * seconds / step_s:.0f} %" for part, seconds in estimate["seconds"].items())
    return f"The time of a step of the {estimate['run']} run on an {estimate['card']}: {time_shares}."


@table("Speed on gaming GPUs", "Predicted")
def cuda_speeds() -> Rows:
    """**No real GPU has run Tapestry**, so expect these speeds to be off by a fifth. They are calculated from the
    kernels of a compiled training step, traced on fake CUDA tensors. The default run has 514 million parameters and
    uses Muon. The last column compares the mode that the trainer chooses with the fastest that fits.

    The calculation makes these assumptions:

    - A kernel takes the time of its arithmetic or its memory traffic, whichever is longer, and at least 3 microseconds.
    - Matrix products reach 90 % of the card's peak, attention 75 %, and memory 85 % of its bandwidth.
    - In the higher figure of a range, operands that fit the L2 cache move three times as fast. Tokens per second
      use the lower figure.
    - Counts for two and three layers are scaled to the full depth, which understates the memory of single sequences in
      float32.
    - Each sequence is one document of 2,048 tokens. Rounds, Python's overhead and fragmentation are left out.
    """
    name = "rungs/cuda.json"
    document = read(name)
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
            format_percent(slowdown),
        )

    for estimate in chosen_estimates:
        if estimate["card"] == "RTX 4090":
            yield _describe_step_time(estimate)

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


@table("Windows under Wine", "Measured")
def windows() -> Rows:
    """uv installs the Windows wheel under Wine, without a compiler or git. Two Windows peers and two Linux peers then
    train a tiny model on the CPU. A program holds one Windows peer's files open for 0.5 s at a time, as a virus scanner
    would, and the other peer is killed at random moments. No real Windows PC has run this.

    A peer's share of rounds includes the time after each kill, in which it imports torch again.
    """
    name = "systems/windows/run.json"
    run = read(name)
    yield "peer", "rounds since its first counted update", "rounds in which its update counted"
    for peer_name, peer in run["peers"].items():
        yield peer_name, peer["rounds_since_first_counted"], peer["counted_rounds"]

    resume_s = [kill["seconds_to_count"] for kill in run["kills"]]
    yield f"After each of {len(resume_s)} kills, a new start took at most {max(resume_s):.0f} s to a counted update."
    yield f"The peers' models differed in {len(run['rounds_with_different_digests'])} of {run['rounds']} rounds."
    yield Source(name)
