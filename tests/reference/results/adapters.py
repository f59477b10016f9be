"""Tables on LoRA adapters."""

from statistics import mean

from peers.machine.needs import needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.terminal.figures import format_size
from tests.lab.adapter_memory import cases as adapter_cases
from tests.reference.results.table import Rows, Source, read, table, verdict

_FORMS = {"bf16": "bf16", "nf4": "NF4"}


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
    made = read(name)
    peers = made["run"]["peers"]
    training = made["recipe"]["training"]
    tokens = sum(peer["tokens"] for peer in peers.values())
    steps = made["run"]["rounds"] * training["inner_steps"]
    ours = {"tokens": tokens, "steps": steps, "batch": f"{len(peers)} x {training['batch_size']}"}
    yield "training", "tokens", "steps", "sequences a step", *peers, "all answers"
    for kind, one in sorted(made["models"].items(), key=lambda item: -item[1]["loss"]["all"]):
        one = one | ours if kind == "shared" else one
        sizes = (f"{one.get('tokens', 0):,}", one.get("steps", 0), one.get("batch", ""))
        yield kind, *sizes, *(f"{one['loss'][member]:.3f}" for member in (*peers, "all"))
    yield (
        f"Pooled text lowers the loss by {made['pooled_fall']:.1%}, and the shared adapter reaches "
        f"{made['share_of_pooled_fall']:.1%} of that fall."
    )
    yield from (f"{bar[0].upper()}{bar[1:]}: {verdict(is_met)}." for bar, is_met in made["bars"].items())
    yield Source(name)


@table("Factors or products", "Simulated")
def factors() -> Rows:
    """A LoRA adapter is the product of two factors, and Tapestry averages the factors, which is not the same as
    averaging their products. To find out whether that matters, three members with different languages adapt pythia-14m
    and average every ten steps (or 50, where stated), without quantisation or delay. The error is relative to the
    change of the products in one round. The recipe's learning rate is too high for pooled text on this small model, so
    the last two rows lower it, but no lower rate was tried for the members.
    """
    name = "adapters/factors.json"
    made = read(name)
    before = made["before"]
    rows = made["results"]
    best = min(mean(row["losses"]) for row in rows if row["is_pooled"])
    yield "training", "held-out loss, by seed", "share of the best pooled fall", "error of the mean of factors"
    for row in rows:
        losses = ", ".join(f"{loss:.3f}" for loss in row["losses"])
        error = mean(row["errors"])
        share = (before - mean(row["losses"])) / (before - best)
        yield row["name"], losses, f"{share:.0%}", f"{error:.1%}" if error > 1e-4 else "none"
    sizes = (
        f"rank {made['rank']}, rate {made['rate']:g}, {made['steps']} steps of {made['batch']} conversations a member"
    )
    yield f"The loss starts at {before:.3f} nats per answer token. The runs use {sizes}."
    yield Source(name)


@table("The cost of privacy", "Simulated")
def privacy() -> Rows:
    """Three members tune an adapter of rank 8 on pythia-14m in one process, with the trainer's DP-SGD steps and the
    quantisation of secure sums. Each row is one short run with small batches, at the inner and outer rates that `found`
    chooses. Only the last row differs, to show privacy at the outer rate of a run without it. Larger batches and
    models have not been measured. The `dp-accounting` library recomputes epsilon as a check.
    """
    document = read(name := "adapters/privacy.json")
    before, plain, *_ = rows = document["rows"]
    of_privacy = "noise", "epsilon spent", "by dp-accounting: RDP, PLD"
    yield "", "outer rate", *of_privacy, "held-out loss", "share of the plain fall"
    for row in rows:
        terms = "", "", ""
        if "spent" in row:
            most = max(row["spent"], key=lambda each: each["epsilon"])
            theirs = f"{most['dp_accounting_rdp']:.2f}, {most['dp_accounting_pld']:.2f}"
            terms = row["noise_multiplier"], f"{most['epsilon']:.2f}", theirs
        share = (before["loss"] - row["loss"]) / (before["loss"] - plain["loss"])
        yield row["name"], row.get("outer_lr", ""), *terms, f"{row['loss']:.3f}", f"{100 * share:.0f} %"
    records = ", ".join(f"{count:,}" for count in document["records"].values())
    errors = [error for row in rows for error in row.get("errors_of_secure_means", ())]
    yield (
        f"The unit is a {document['unit']}, and the members have {records} of them. Delta is {document['delta']:g}. "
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
        found = (needs_of(adapter_cases.Case(row, "bf16").charter, card) for row in adapter_cases.HELD)
        forms = (_FORMS[str(each.frozen)] if each.accelerator_bytes <= card.device_bytes else "no" for each in found)
        yield f"{size_gb} GB", *forms


@table("Memory of adapters", "Predicted")
def adapter_tracked() -> Rows:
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
    for case, found in zip(adapter_cases.TRACKED, read(name)["tracked"], strict=True):
        needs = case.needs()
        gpu_bytes = found["tracked_bytes"] + DRIVER_BYTES
        is_met = gpu_bytes <= adapter_cases.GPU_BAR_BYTES and needs.memory_bytes <= adapter_cases.MEMORY_BAR_BYTES
        sizes = (f"{n / 1e9:.1f} GB" for n in (gpu_bytes, needs.accelerator_bytes, needs.memory_bytes))
        yield _FORMS[case.form], case.precision, *sizes, verdict(is_met) if case.form == "nf4" else "for larger cards"
    yield Source(name)


@table("Memory of adapters on a CPU", "Measured and predicted")
def adapter_peaks() -> Rows:
    """Real processes load random weights and make one step with activation checkpointing, without a node. Peaks count
    anonymous and shared memory, while the last column shows libraries and mapped weights. The prediction's allowance
    for memory that the C library retains was fitted to these same cases.
    """
    name = "adapters/memory.json"
    document = read(name)
    rows = {row.like: row for row in adapter_cases.MEASURED}
    yield "like", "process", "until loaded", "peak", "predicted", "file-backed besides"
    for founder in document["founder"]:
        like = founder["like"]
        peak = founder["peak"]
        yield like, "`found --lora`", "", f"{peak['own_bytes'] / 1e9:.2f} GB", "", f"{peak['file_bytes'] / 1e9:.2f} GB"
        for found in (each for each in document["trainer"] if each["like"] == like):
            needs = adapter_cases.Case(rows[like], found["form"], found["precision"]).needs(on_accelerator=False)
            sizes = (
                found["loading"]["own_bytes"],
                found["step"]["own_bytes"],
                needs.trainer_bytes,
                found["step"]["file_bytes"],
            )
            process = f"trainer, {_FORMS[found['form']]}, computing in {found['precision']}"
            yield like, process, *(f"{n / 1e9:.2f} GB" for n in sizes)
    yield Source(name)


@table("Merging", "Measured")
def merge_memory() -> Rows:
    """An adapter of rank 16 is merged into shallow models with the width and vocabulary of Llama 3 8B, whose weights
    are all zero. A merge holds only one output shard and one tensor at a time, so its peak memory barely grows with the
    number of layers.
    """
    yield "layers", "parameters", "weights in bf16", "peak memory"
    for each in read("adapters/merging.json")["peaks"]:
        sizes = (format_size(2 * each["parameters"]), format_size(each["peak_bytes"]))
        yield each["layers"], f"{each['parameters'] / 1e9:.1f} B", *sizes
    yield Source("adapters/merging.json")


@table("Rounding in a merge", "Measured")
def merge_rounding() -> Rows:
    """An adapter of SmolLM2-135M-Instruct is scored before and after it is merged into bf16 weights, with one seed.
    Rounding costs a briefly trained adapter the most, because its changes to the weights are still small.
    """
    found = read("adapters/merging.json")["rounding"]
    yield "steps", "frozen model", "with the adapter", "merged to bf16", "share of the fall that is lost"
    for each in found["points"]:
        losses = (found["frozen"], each["adapter"], each["merged"])
        lost = (each["merged"] - each["adapter"]) / (found["frozen"] - each["adapter"])
        yield each["steps"], *(f"{loss:.4f}" for loss in losses), f"{100 * lost:z.1f} %"
    yield f"Losses are in nats per token, over {found['targets']} held-out answer tokens."
    yield Source("adapters/merging.json")
