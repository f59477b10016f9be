"""Result tables on LoRA adapters. Each docstring is printed with its table, as `table.py` explains."""

from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup
from tests.lab.adapter_memory import cases as adapter_cases
from tests.reference.results.table import Rows, Source, format_percent, read, table

_WEIGHT_FORMAT_LABELS = {"bf16": "bf16", "nf4": "NF4"}


@table("A consortium's run", "Measured")
def consortium() -> Rows:
    """Three real peers tune SmolLM2-135M-Instruct under secure aggregation, on conversations made from Debian's German,
    French and Spanish manual pages. For comparison, plain `peft` trains with the same recipe on each member's text
    alone and on the pooled text. The figures are losses on held-out answers in nats per token, with one seed. All peers
    run on one machine, which imitates a container, a Slurm job and a host behind a proxy.

    Compare each member's column between `shared` and its own row to see whether sharing helps on its own text. The
    shared adapter may look slightly too good, because its outer rate of 1.4 was chosen on these same answers.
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
        f"The better pooled run lowers the loss by {format_percent(document['pooled_fall'])}, and the shared adapter "
        f"reaches {format_percent(document['share_of_pooled_fall'])} of that fall."
    )
    yield Source(name, "make lab NAME=consortium")


@table("The cost of privacy", "Simulated")
def privacy_cost() -> Rows:
    """Three members tune an adapter of rank 8 on pythia-14m in one process, with the trainer's DP-SGD steps and the
    quantisation of secure sums. Each row is one short run with small batches, at the inner and outer rates that `found`
    chooses. Only the last row differs, to show privacy at the outer rate of a run without it. Larger batches and
    models have not been measured.
    """
    name = "adapters/privacy.json"
    document = read(name)
    rows = document["rows"]
    untrained, without_privacy = rows[:2]
    fall_without_privacy = untrained["loss"] - without_privacy["loss"]

    yield "", "outer rate", "noise", "highest epsilon spent", "held-out loss", "share of the fall without privacy"
    for row in rows:
        epsilons = [spent["epsilon"] for spent in row.get("spent", ())]
        share_of_fall = (untrained["loss"] - row["loss"]) / fall_without_privacy
        yield (
            row["name"],
            row.get("outer_lr", ""),
            row["noise_multiplier"] if epsilons else "",
            f"{max(epsilons):.2f}" if epsilons else "",
            f"{row['loss']:.3f}",
            format_percent(share_of_fall, decimals=0),
        )

    example_counts = ", ".join(f"{count:,}" for count in document["records"].values())
    yield (
        f"The unit is a {document['unit']}, and the members have {example_counts} of them. "
        f"Delta is {document['delta']:g}. "
        f"Each member makes {document['steps']} steps in {document['rounds']} rounds, with a batch of "
        f"{document['batch_size']}."
    )
    yield f"The loss is in nats for each token of {document['held_out']} held-out answers."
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
