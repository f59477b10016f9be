"""Result tables on LoRA adapters. Each docstring is printed with its table, as `table.py` explains."""

from typing import Any

from peers.machine.needs import needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.terminal.figures import format_size
from tests.lab.adapter_memory import cases as adapter_cases
from tests.reference.results.table import Rows, Source, format_gb, format_percent, format_verdict, read, table

_WEIGHT_FORMAT_LABELS = {"bf16": "bf16", "nf4": "NF4"}
_BF16_BYTES = 2


@table("A consortium's run", "Measured")
def consortium() -> Rows:
    """Three real peers tune SmolLM2-135M-Instruct under secure aggregation, on conversations made from Debian's German,
    French and Spanish manual pages. For comparison, plain `peft` trains with the same recipe on each member's text
    alone and on the pooled text. The figures are losses on held-out answers in nats per token, with one seed. All peers
    run on one machine, which imitates a container, a Slurm job and a host behind a proxy.

    The target of 90 % refers to the stronger pooled run, which makes three times as many steps. Treat the margin with
    caution, because the outer rate of 1.4 was chosen on these same answers.
    """
    name = "adapters/consortium.json"
    document = read(name)
    peers = document["run"]["peers"]
    training = document["recipe"]["training"]
    # The file states these sizes only for the baselines. Those of the shared adapter follow from its run.
    sizes_of_shared_run = {
        "tokens": sum(peer["tokens"] for peer in peers.values()),
        "steps": document["run"]["rounds"] * training["inner_steps"],
        "batch": f"{len(peers)} x {training['batch_size']}",
    }
    models = document["models"]
    worst_first = sorted(models, key=lambda label: models[label]["loss"]["all"], reverse=True)

    yield "training", "tokens", "steps", "sequences a step", *peers, "all answers"
    for label in worst_first:
        model = models[label]
        sizes = sizes_of_shared_run if label == "shared" else model
        losses = [f"{model['loss'][member]:.3f}" for member in (*peers, "all")]
        yield label, f"{sizes.get('tokens', 0):,}", sizes.get("steps", 0), sizes.get("batch", ""), *losses

    yield (
        f"Pooled text lowers the loss by {document['pooled_fall']:.1%}, and the shared adapter reaches "
        f"{document['share_of_pooled_fall']:.1%} of that fall."
    )
    for target, is_met in document["bars"].items():
        capitalised_target = target[0].upper() + target[1:]
        yield f"{capitalised_target}: {format_verdict(is_met)}."
    yield Source(name)


@table("A member's own model", "Measured")
def own_models() -> Rows:
    """After another run of the consortium tutorial, a member runs `tapestry build auto` with its defaults, and then
    with `--alone`. That trains the open model on the member's text, for its steps in the run and in the build together,
    with the same peak rate and decay. Plain `transformers` scores both on answers that have chosen neither a setting
    nor a step. Losses are in nats per token. Training alone keeps the run's momentum of 0.9, while a build lowers it to
    0.7 after its repeated steps. The build's settings were chosen on this run, with other answers of Paris.

    The target on a member's own text is a loss no higher than alone, and on the others' text an interval below zero.
    The intervals are paired over answers, and leave out the luck of training, since there is one seed.
    """
    name = "adapters/builds.json"
    document = read(name)

    yield "member", "own steps", "text", "answers", "alone", "build", "difference (95 % interval)", "target"
    for member, result in document["members"].items():
        steps = f"{result['report']['run_steps']} + {result['report']['build']['steps']}"
        for text in ("own", "others"):
            scores = result[text]
            low, high = scores["interval"]
            losses = (f"{scores['alone']:.3f}", f"{scores['build']:.3f}")
            difference = f"{scores['build'] - scores['alone']:+.3f} ({low:+.3f} to {high:+.3f})"
            verdict = format_verdict(document["bars"][member][text])
            yield member, steps, text, scores["answers"], *losses, difference, verdict
    for member in document["run"]["peers"]:
        if member not in document["members"]:
            yield f"The build of {member} has not been measured."
    yield Source(name)


@table("Memory of a member's build", "Measured")
def memory_of_builds() -> Rows:
    """These are the peaks of anonymous and shared memory in the same run, over all processes of a command. The process
    that trains is given in brackets. The target is that a build needs no more than the peer did.
    """
    name = "adapters/builds.json"
    document = read(name)

    def format_peak(used: dict[str, Any], process: str) -> str:
        return f"{format_gb(used['peak_bytes'], 2)} ({format_gb(used['anonymous_by_process'][process], 2)})"

    yield "member", "peer", "`build auto`", "`--alone`", "target"
    for member, result in document["members"].items():
        peer = format_peak(document["run"]["peers"][member]["used"], "trainer")
        builds = [format_peak(result["used"][job], "worker") for job in ("build", "alone")]
        yield member, peer, *builds, format_verdict(document["bars"][member]["memory"])
    yield Source(name)


def _format_privacy_cells(row: Any) -> tuple[object, str, str]:
    """Return the noise, the highest epsilon of any member, and that epsilon according to `dp-accounting`."""
    if "spent" not in row:
        return "", "", ""
    highest = max(row["spent"], key=lambda spent: spent["epsilon"])
    recomputed = f"{highest['dp_accounting_rdp']:.2f}, {highest['dp_accounting_pld']:.2f}"
    return row["noise_multiplier"], f"{highest['epsilon']:.2f}", recomputed


@table("The cost of privacy", "Simulated")
def privacy_cost() -> Rows:
    """Three members tune an adapter of rank 8 on pythia-14m in one process, with the trainer's DP-SGD steps and the
    quantisation of secure sums. Each row is one short run with small batches, at the inner and outer rates that `found`
    chooses. Only the last row differs, to show privacy at the outer rate of a run without it. Larger batches and
    models have not been measured. The `dp-accounting` library recomputes epsilon as a check.
    """
    name = "adapters/privacy.json"
    document = read(name)
    rows = document["rows"]
    untrained, without_privacy = rows[:2]
    fall_without_privacy = untrained["loss"] - without_privacy["loss"]

    privacy_titles = "noise", "epsilon spent", "by dp-accounting: RDP, PLD"
    yield "", "outer rate", *privacy_titles, "held-out loss", "share of the plain fall"
    errors = []
    for row in rows:
        share_of_fall = (untrained["loss"] - row["loss"]) / fall_without_privacy
        yield (
            row["name"],
            row.get("outer_lr", ""),
            *_format_privacy_cells(row),
            f"{row['loss']:.3f}",
            format_percent(share_of_fall, decimals=0),
        )
        errors.extend(row.get("errors_of_secure_means", ()))

    example_counts = ", ".join(f"{count:,}" for count in document["records"].values())
    yield (
        f"The unit is a {document['unit']}, and the members have {example_counts} of them. "
        f"Delta is {document['delta']:g}. "
        f"Each member makes {document['steps']} steps in {document['rounds']} rounds, with a batch of "
        f"{document['batch_size']} and a rate of {document['inner_lr']:g}."
    )
    yield f"The loss is in nats for each token of {document['held_out']} held-out answers."
    yield "Epsilon is the highest of the three members'."
    yield f"Secure means differ by {100 * min(errors):.1f} to {100 * max(errors):.1f} % from the true ones."
    yield Source(name)


@table("Which model fits which card", "Predicted")
def adapter_cards() -> Rows:
    """A peer holds the frozen weights in bf16 if they fit its card, and otherwise in the 4-bit format NF4. The table
    shows that choice for an adapter of rank 16 and sequences of 2,048 tokens.
    """
    yield "card", *(row.like for row in adapter_cases.HELD)
    for size_gb in (8, 12, 16, 24, 48):
        card = TrainerSetup(on_accelerator=True, device_bytes=size_gb * 10**9)
        cells = []
        for model in adapter_cases.HELD:
            needs = needs_of(adapter_cases.Case(model, "bf16").charter, card)
            fits = needs.accelerator_bytes <= card.device_bytes
            cells.append(_WEIGHT_FORMAT_LABELS[str(needs.frozen)] if fits else "no")
        yield f"{size_gb} GB", *cells


@table("Memory of adapters", "Predicted")
def tracked_memory() -> Rows:
    """PyTorch's memory tracker counts a training step on fake tensors, for a model with the shape of Llama-3.1-8B, rank
    16 and 2,048 tokens. GPU memory includes 1 GB for the driver. Host memory includes the node and another 2 GB for the
    driver.
    """
    name = "adapters/memory.json"
    yield (
        "frozen weights",
        "products",
        "GPU memory by the tracker",
        "predicted",
        "host memory, predicted",
        "target: 12 and 16 GB",
    )
    for case, result in zip(adapter_cases.TRACKED, read(name)["tracked"], strict=True):
        needs = case.needs()
        gpu_bytes = result["tracked_bytes"] + DRIVER_BYTES
        is_met = gpu_bytes <= adapter_cases.GPU_BAR_BYTES and needs.memory_bytes <= adapter_cases.MEMORY_BAR_BYTES
        yield (
            _WEIGHT_FORMAT_LABELS[case.form],
            case.precision,
            format_gb(gpu_bytes),
            format_gb(needs.accelerator_bytes),
            format_gb(needs.memory_bytes),
            format_verdict(is_met) if case.form == "nf4" else "for larger cards",
        )
    yield Source(name)


@table("Memory of adapters on a CPU", "Measured and predicted")
def memory_on_a_cpu() -> Rows:
    """Real processes load random weights and make one step with activation checkpointing, without a node. Peaks count
    anonymous and shared memory, while the last column shows libraries and mapped weights. The prediction's allowance
    for memory that the C library retains was fitted to these same cases.
    """
    name = "adapters/memory.json"
    document = read(name)
    models = {model.like: model for model in adapter_cases.MEASURED}

    yield "like", "process", "until loaded", "peak", "predicted", "file-backed besides"
    for founder in document["founder"]:
        model_name = founder["like"]
        peak = format_gb(founder["peak"]["own_bytes"], decimals=2)
        file_backed = format_gb(founder["peak"]["file_bytes"], decimals=2)
        yield model_name, "`found --lora`", "", peak, "", file_backed

        trainers = [trainer for trainer in document["trainer"] if trainer["like"] == model_name]
        for trainer in trainers:
            case = adapter_cases.Case(models[model_name], trainer["form"], trainer["precision"])
            yield (
                model_name,
                f"trainer, {_WEIGHT_FORMAT_LABELS[trainer['form']]}, computing in {trainer['precision']}",
                format_gb(trainer["loading"]["own_bytes"], decimals=2),
                format_gb(trainer["step"]["own_bytes"], decimals=2),
                format_gb(case.needs(on_accelerator=False).trainer_bytes, decimals=2),
                format_gb(trainer["step"]["file_bytes"], decimals=2),
            )
    yield Source(name)


@table("Merging", "Measured")
def merge_memory() -> Rows:
    """An adapter of rank 16 is merged into shallow models with the width and vocabulary of Llama 3 8B, whose weights
    are all zero. A merge holds only one output shard and one tensor at a time, so its peak memory barely grows with the
    number of layers.
    """
    name = "adapters/merging.json"
    yield "layers", "parameters", "weights in bf16", "peak memory"
    for merge in read(name)["peaks"]:
        weights_size = format_size(_BF16_BYTES * merge["parameters"])
        yield merge["layers"], f"{merge['parameters'] / 1e9:.1f} B", weights_size, format_size(merge["peak_bytes"])
    yield Source(name)


@table("Rounding in a merge", "Measured")
def merge_rounding() -> Rows:
    """An adapter of SmolLM2-135M-Instruct is scored before and after it is merged into bf16 weights, with one seed.
    Rounding costs a briefly trained adapter the most, because its changes to the weights are still small.
    """
    name = "adapters/merging.json"
    rounding = read(name)["rounding"]
    frozen_loss = rounding["frozen"]

    yield "steps", "frozen model", "with the adapter", "merged to bf16", "share of the fall that is lost"
    for point in rounding["points"]:
        losses = [f"{loss:.4f}" for loss in (frozen_loss, point["adapter"], point["merged"])]
        lost_share = (point["merged"] - point["adapter"]) / (frozen_loss - point["adapter"])
        yield point["steps"], *losses, f"{100 * lost_share:z.1f} %"
    yield f"Losses are in nats per token, over {rounding['targets']} held-out answer tokens."
    yield Source(name)
