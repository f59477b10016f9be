"""Result tables on how quantisation, overlap and the outer step affect the loss.

Each docstring is printed with its table, as `table.py` explains.
"""

import math
from statistics import mean, stdev
from typing import Any

from benchmarks.report import changes_percent
from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table

_MAX_LOSS_INCREASE_PERCENT = 1.5
_MAX_SECURE_INCREASE_PERCENT = 0.5
_SECURE_SEEDS = 10
_OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
_T_QUANTILE = 2.262
"""The 97.5 % quantile of Student's t with nine degrees of freedom."""


def _format_loss_cells(variant: Any) -> tuple[str, str, str]:
    """Return a variant's loss, its change against the baseline, and its spread over the seeds."""
    loss = f"{variant['bits_per_byte']:.3f}"
    if not variant["change_percent"]:
        return loss, "baseline", ""
    return loss, f"{variant['change_percent']:+.2f} %", f"{variant['spread_percent']:.2f} %"


@table("Quantised updates", "Simulated")
def codec_losses() -> Rows:
    """Four peers, each with its own language, train a model of 0.12 million parameters and quantise their updates with
    and without error feedback. The table gives the change in held-out loss over three seeds, where positive is worse.
    When updates use int2, the averaged results travel in int3.

    ![Loss curves of the codecs](RESULTS/curves.png)
    """
    yield "codec", "loss against float32", "least and greatest seed", "target for every seed"
    for result in read("curves.json")["results"]:
        if result["variant"]["codec"] == "float32":
            continue
        change_by_seed = result["difference_percent"]
        largest_change = max(abs(change) for change in change_by_seed)
        limit = result["bar_percent"]
        yield (
            result["variant"]["name"],
            f"{result['mean_difference_percent']:+z.2f} %",
            f"{min(change_by_seed):+z.2f} to {max(change_by_seed):+z.2f} %",
            f"{limit} %: {format_verdict(largest_change <= limit)}" if limit else "",
        )
    yield Source("curves.json")


@table("Loss with broken peers", "Simulated")
def variant_losses() -> Rows:
    """In the rows with eight peers, guards are on, and the baseline is seven healthy peers alone. In three of them, one
    peer sends an update that is too large, negated or pure noise. Where a third is missing, three random peers skip
    each round, so that run also trains on fewer tokens. The last two rows repeat the comparison of codecs at a million
    parameters, where the cost of int2 is smaller than the spread between seeds.
    """
    yield "variant", "bits per byte", "change", "spread", "bytes sent a parameter and round"
    for variant in read("curves.json")["variants"]:
        yield variant["name"], *_format_loss_cells(variant), f"{variant['bytes_per_parameter']:.2f}"
    yield Source("curves.json")


@table("Fragments and overlap", "Simulated")
def overlap_losses() -> Rows:
    """Training during a round keeps the GPU busy, but those steps start from older weights, which costs some loss.
    Every variant here makes 792 inner steps with the small model and averages each weight every 24 steps in float32.
    With overlap, a result arrives two thirds of the way to the next update. None of the variants uses the adaptive
    outer momentum that `found` chooses for new models.
    """
    labels_by_variant = {
        "waiting": ("wait", "rate 1, momentum 0.5"),
        "waiting, lr 1.4 alone": ("wait", "rate 1.4"),
        "beside, whole model": ("overlap", "rate 1.4"),
        "beside, 4 parts": ("overlap, 4 fragments", "rate 1.4"),
    }
    yield "trainers", "outer step", "bits per byte", "change", "spread", f"target of {_MAX_LOSS_INCREASE_PERCENT} %"
    for variant in read("pacing.json")["variants"]:
        trainers, outer_step = labels_by_variant[variant["name"]]
        is_met = variant["change_percent"] <= _MAX_LOSS_INCREASE_PERCENT
        verdict = "" if trainers == "wait" else format_verdict(is_met)
        yield trainers, outer_step, *_format_loss_cells(variant), verdict
    yield Source("pacing.json")


def _losses_by_seed(outcomes: Any) -> list[float]:
    """Return each seed's held-out loss, as the mean over the languages."""
    return [mean(outcome["bits_by_language"]) for outcome in outcomes]


def _format_changes(changes: list[float]) -> tuple[str, str]:
    """Return the mean of the seeds' changes, and all of them."""
    return f"{mean(changes):+z.2f} %", ", ".join(f"{change:+z.2f}" for change in changes) + " %"


def _format_interval(changes: list[float]) -> str:
    """Return the 95 % confidence interval of the mean of ten seeds' changes."""
    assert len(changes) == _SECURE_SEEDS
    margin = _T_QUANTILE * stdev(changes) / math.sqrt(len(changes))
    return f"{mean(changes) - margin:+z.2f} to {mean(changes) + margin:+z.2f} %"


@table("Secure sums in one byte", "Simulated")
def secure_losses() -> Rows:
    """One group of members trains a model of 32,000 parameters from scratch, with the codes, ranges and outer step that
    `found` planned in 0.11, when ranges had no common floor. No two members share any text. Four members have a
    language each, and among sixteen, three are alone with theirs. Each row is compared with plain int8 averaging under
    the same overlap, initial weights and batches. The loss is the mean over the languages, and positive changes are
    worse.

    Single seeds differ by more than the target, in both directions. The interval is the mean's, at 95 % confidence.

    Each of four fragments is averaged every 16 steps, 42 times in all. A round has four steps, and its result arrives
    three steps late. `found` plans a cluster's sum to take at most four fifths of a round, so this is nearly the
    longest delay. With the 32 fragments of a 70 B model, it would be an eighth as long in relation to a pass. Masks
    cancel exactly and are left out, nobody drops out, and residuals are kept in float32.
    """
    name = "secure-loss.json"
    target = f"target of {_MAX_SECURE_INCREASE_PERCENT} %"
    header = ("members", "plain, bits per byte", "secure", "change", "by seed", "interval")
    yield *header, f"{target}, mean", "every seed", "clipped"
    for swarm in read(name)["swarms"]:
        plain = _losses_by_seed(swarm["plain"])
        secure = _losses_by_seed(swarm["secure"])
        changes = changes_percent(secure, plain)
        yield (
            swarm["members"],
            f"{mean(plain):.3f}",
            f"{mean(secure):.3f}",
            *_format_changes(changes),
            _format_interval(changes),
            format_verdict(mean(changes) <= _MAX_SECURE_INCREASE_PERCENT),
            format_verdict(max(changes) <= _MAX_SECURE_INCREASE_PERCENT),
            format_percent(mean(outcome["clipped_share"] for outcome in swarm["secure"]), decimals=2),
        )
    yield Source(name)


def _changes_by_language(outcomes: Any, baseline: Any) -> list[list[float]]:
    """Return for each language the change of its loss with each seed."""
    pairs = zip(outcomes, baseline, strict=True)
    by_seed = [changes_percent(outcome["bits_by_language"], exact["bits_by_language"]) for outcome, exact in pairs]
    return [list(changes) for changes in zip(*by_seed, strict=True)]


@table("Sixteen languages under secure sums", "Simulated")
def minority_losses() -> Rows:
    """Each of 16 members trains on its own language of Debian's installation guide, with the charter that `found`
    plans. Secure sums are compared with exact averaging in float32, under the same initial weights and batches, both
    with and without the [common floor of their ranges](../../explanations/protocol.md#ranges). A language's change in
    held-out loss is its mean over the seeds, and positive is worse.

    With the floor, the languages are as good as with exact averaging on average, but the worst one misses the target,
    because three seeds cannot tell so small a cost from chance. With AdamW, three further seeds make another language
    the worst, and all six together meet the target. With Muon, even nearly exact means in bfloat16 miss it by as much.

    The new model is pythia-14m's architecture with two narrower layers and a vocabulary of 4,096. It makes 384 steps of
    64 tokens at each member, and each of its four fragments is averaged 48 times. These runs are so short that they
    show only the beginning of a training. Masks cancel exactly and are left out, nobody drops out, and residuals are
    kept in float32. The pretrained pythia-14m makes only 12 steps in four rounds, with one seed.
    """
    name = "minorities.json"
    document = read(name)
    control_name = "minorities-control.json"
    replication_name = "minorities-replication.json"
    controls = {control["training"]["recipe"]["optimizer"]: control for control in read(control_name)["comparisons"]}
    header = ("model", "optimizer", "sums", "bits per token", "mean change", "worst language", "its seeds", "clipped")
    yield *header, f"target of {_MAX_SECURE_INCREASE_PERCENT} %"
    for comparison in document["comparisons"]:
        model = "pretrained" if comparison["setting"]["is_pretrained"] else "new"
        optimizer = _OPTIMIZERS[comparison["training"]["recipe"]["optimizer"]]
        exact = comparison["exact"]
        yield model, optimizer, "exact", f"{mean(_losses_by_seed(exact)):.3f}", "", "", "", "", ""

        variants = {variant: comparison[variant] for variant in ("without_floor", "with_floor")}
        if model == "new":
            variants = {"bfloat16": controls[comparison["training"]["recipe"]["optimizer"]]["bfloat16"]} | variants
        for variant, outcomes in variants.items():
            cells = _compare_languages(document["languages"], outcomes, exact)
            yield model, optimizer, variant.replace("_", " "), *cells

        if (model, optimizer) == ("new", "AdamW"):
            yield from _replicated_rows(document["languages"], comparison, read(replication_name)["comparisons"][0])
    yield Source(name)
    yield Source(control_name)
    yield Source(replication_name)


def _replicated_rows(languages: list[str], first: Any, second: Any) -> Rows:
    """Yield a row for the further seeds with AdamW, and one for all seeds together."""
    for label, comparisons in (("three further seeds", [second]), ("all six seeds", [first, second])):
        outcomes = [outcome for comparison in comparisons for outcome in comparison["with_floor"]]
        exact = [outcome for comparison in comparisons for outcome in comparison["exact"]]
        yield "new", "AdamW", f"with floor, {label}", *_compare_languages(languages, outcomes, exact)


def _compare_languages(languages: list[str], outcomes: Any, exact: Any) -> tuple[str, ...]:
    """Return the cells that compare some trainings with those of the same seeds under exact averaging."""
    changes = dict(zip(languages, _changes_by_language(outcomes, exact), strict=True))
    mean_changes = {language: mean(by_seed) for language, by_seed in changes.items()}
    worst = max(mean_changes, key=mean_changes.__getitem__)
    worst_change, worst_by_seed = _format_changes(changes[worst])
    clipped_shares = [outcome["clipped_share"] for outcome in outcomes]
    return (
        f"{mean(_losses_by_seed(outcomes)):.3f}",
        f"{mean(mean_changes.values()):+z.2f} %",
        f"{worst_change} ({worst})",
        worst_by_seed,
        "" if None in clipped_shares else format_percent(mean(clipped_shares), decimals=2),
        format_verdict(mean_changes[worst] <= _MAX_SECURE_INCREASE_PERCENT),
    )


@table("Overlap against waiting under secure sums", "Simulated")
def secure_overlap_losses() -> Rows:
    """The first three secure runs of the previous table are compared with trainers that wait for every sum.
    Those idle for 43 % of their time, so in equal time they make four sevenths of the steps, with a learning rate that
    is planned for that length. A positive change means that overlap is worse.

    The delay is 3/16 of a pass here, as for a model with four fragments. Shorter delays were not measured. These short
    runs end while the loss still falls quickly, so a long run would gain less from the additional steps.
    """
    name = "secure-loss.json"
    yield "members", "compared at", "waiting, bits per byte", "overlap", "change", "by seed"
    for swarm in read(name)["swarms"]:
        for label, key in (("equal steps", "waiting_equal_steps"), ("equal time", "waiting_equal_time")):
            waiting = _losses_by_seed(swarm[key])
            overlap = _losses_by_seed(swarm["secure"])[: len(waiting)]
            changes = changes_percent(overlap, waiting)
            yield swarm["members"], label, f"{mean(waiting):.3f}", f"{mean(overlap):.3f}", *_format_changes(changes)
    yield Source(name)


@table("Outer momentum for own loops", "Simulated")
def own_loop_losses() -> Rows:
    """A character model of 64,000 parameters learns Shakespeare on four peers, with AdamW and a cosine decay, unless
    the row says otherwise. Release 0.11 gave own loops the plain mean, and they now get
    [outer momentum](../../start/own-loop.md#outer-momentum) on request. Losses are in nats, as means of three seeds.

    Each peer makes 500 steps, or 300 with the pretrained and the convolutional model, in rounds of 20. Results arrive
    two steps late. The pretrained model is the same small one, after 1,500 steps on this manual. Clusters' jobs have
    the adaptive schedule in both columns, but their inner momentum now follows their real batch.
    """
    name = "momentum.json"
    comparisons = read(name)["comparisons"]
    yield "case", "0.11", "now", "change", "by seed"
    for comparison in comparisons:
        before = comparison["losses"]["0.11"]
        now = comparison["losses"]["default"]
        changes = changes_percent(now, before)
        yield comparison["name"], f"{mean(before):.3f}", f"{mean(now):.3f}", *_format_changes(changes)

    (old_text,) = (comparison["other_text_losses"] for comparison in comparisons if comparison["case"]["is_pretrained"])
    yield (
        f"On its old text, the pretrained model ends at {mean(old_text['default']):.3f}, against "
        f"{mean(old_text['0.11']):.3f} with the plain mean."
    )
    yield Source(name)


@table("QK-norm and grouped keys", "Simulated")
def architecture_losses() -> Rows:
    """Four peers train the smallest default model, and a plain Llama of its size, on 768,000 characters of Shakespeare
    with the charter that `found` plans. Losses are in nats, as means of three seeds. So small a run shows that the
    default does no harm, but cannot show the stability that QK-norm gives to large ones.
    """
    name = "architecture.json"
    models = read(name)["models"]
    yield "model", "parameters", "CPU s", "loss", "change", "by seed"
    for key, label in (("llama", "Llama"), ("default", "Qwen 3, the default")):
        model = models[key]
        changes = changes_percent(model["losses"], models["llama"]["losses"])
        cells = ("baseline", "") if key == "llama" else _format_changes(changes)
        yield label, f"{model['parameters']:,}", f"{model['cpu_s']:.0f}", f"{mean(model['losses']):.3f}", *cells
    yield Source(name)
