"""Tables on how quantisation, overlap and the outer step affect the loss."""

from typing import Any

from benchmarks.report import changes_percent
from tests.reference.results.table import Rows, Source, read, table, verdict

_LOSS_BAR_PERCENT = 1.5


def _loss(one: Any) -> tuple[str, ...]:
    change = f"{one['change_percent']:+.2f} %"
    spread = f"{one['spread_percent']:.2f} %"
    return f"{one['bits_per_byte']:.3f}", *((change, spread) if one["change_percent"] else ("baseline", ""))


@table("Quantised updates", "Simulated")
def codec_losses() -> Rows:
    """Four peers, each with its own language, train a model of 0.12 million parameters and quantise their updates with
    and without error feedback. The table gives the change in held-out loss over three seeds, where positive is worse.
    When updates use int2, the averaged results travel in int3.

    ![Loss curves of the codecs](RESULTS/curves.png)
    """
    yield "codec", "loss against float32", "least and greatest seed", "target for every seed"
    for one in read("curves.json")["results"]:
        if one["variant"]["codec"] != "float32":
            seeds = one["difference_percent"]
            bar = one["bar_percent"]
            judged = f"{bar} %: {verdict(max(map(abs, seeds)) <= bar)}" if bar else ""
            ends = f"{min(seeds):+z.2f} to {max(seeds):+z.2f} %"
            yield one["variant"]["name"], f"{one['mean_difference_percent']:+z.2f} %", ends, judged
    yield Source("curves.json")


@table("Loss with broken peers", "Simulated")
def variant_losses() -> Rows:
    """In the rows with eight peers, guards are on, and the baseline is seven healthy peers alone. In three of them, one
    peer sends an update that is too large, negated or pure noise. Where a third is missing, three random peers skip
    each round, so that run also trains on fewer tokens. The last two rows repeat the comparison of codecs at a million
    parameters, where the cost of int2 is smaller than the spread between seeds.
    """
    yield "variant", "bits per byte", "change", "spread", "bytes sent a parameter and round"
    for one in read("curves.json")["variants"]:
        yield one["name"], *_loss(one), f"{one['bytes_per_parameter']:.2f}"
    yield Source("curves.json")


@table("Fragments and overlap", "Simulated")
def overlap_losses() -> Rows:
    """Training during a round keeps the GPU busy, but those steps start from older weights, which costs some loss.
    Every variant here makes 792 inner steps with the small model and averages each weight every 24 steps in float32.
    With overlap, a result arrives two thirds of the way to the next update. None of the variants uses the adaptive
    outer momentum that `found` chooses for new models.
    """
    settings = {
        "waiting": ("wait", "rate 1, momentum 0.5"),
        "waiting, lr 1.4 alone": ("wait", "rate 1.4"),
        "beside, whole model": ("overlap", "rate 1.4"),
        "beside, 4 parts": ("overlap, 4 fragments", "rate 1.4"),
    }
    yield "trainers", "outer step", "bits per byte", "change", "spread", f"target of {_LOSS_BAR_PERCENT} %"
    for one in read("pacing.json")["variants"]:
        trainers, outer = settings[one["name"]]
        judged = "" if trainers == "wait" else verdict(one["change_percent"] <= _LOSS_BAR_PERCENT)
        yield trainers, outer, *_loss(one), judged
    yield Source("pacing.json")


def _outer_source(name: str) -> Source:
    return Source(name, f"{read(name)['command']} --out out/outer")


@table("The outer step from scratch", "Simulated")
def outer_steps_scratch() -> Rows:
    """This table compares outer steps for a tiny new model on German text, with one seed and equal tokens in every row.
    `adaptive` is the schedule that `found` chooses. Two rows model a swarm that grows from 1 to 50 peers every night,
    and the last two model three members whose trainers wait for each round.
    """
    name = "outer/scratch.json"
    yield "outer step", "peers", "steps between syncs", "outer steps", "bits per byte", "updates that guards left out"
    for one in read(name)["results"]:
        shape = one["peers"], one["inner_steps"], one["outer_steps"]
        guards = f"{one['updates_left_out']:,} in {one['guarded_means']:,} means" if one["guarded_means"] else ""
        yield one["name"], *shape, f"{one['losses'][0]:.3f}", guards
    yield _outer_source(name)


def _outer_steps_of_open_model(name: str) -> Rows:
    document = read(name)
    yield "outer step", "charter's inner rate", "new text", "old text"
    for one in document["results"]:
        old, _, new = changes_percent(one["losses"], document["before"])
        yield one["name"], f"{one['rate']:g}", f"{new:+.1f} %", f"{old:+.1f} %"
    yield _outer_source(name)


@table("The outer step for open models", "Simulated")
def outer_steps_adopted() -> Rows:
    """Four peers continue pythia-14m on German manuals for 80 outer steps, with one seed, and the table gives the
    changes in held-out loss. Here and in the next table, the vocabulary is cut to 1,024 tokens. The adaptive schedule
    learns no more than a plain mean that forgets as much. Adopted models therefore use the plain mean, which needs no
    momentum vector.
    """
    return _outer_steps_of_open_model("outer/adopted.json")


@table("The outer step for adapters", "Simulated")
def outer_steps_adapter() -> Rows:
    """Three members train an adapter of rank 16 for pythia-14m on German manuals for 80 outer steps, with one seed. At
    its best learning rate, the adaptive schedule learns slightly less and forgets slightly less than a constant outer
    rate, so adapters do not use it.
    """
    return _outer_steps_of_open_model("outer/adapter.json")
