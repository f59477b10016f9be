"""Result tables on the *worth* of a swarm, which is its speed-up over one GPU.

Each docstring is printed with its table, as `table.py` explains.
"""

import msgspec

from benchmarks.scaling import continued_report
from benchmarks.scaling import report as scaling_report
from tests.reference.results.table import Rows, Source, format_verdict, read, table

_SCORED_TEXTS = {"german": "German fortunes", "english": "English fortunes", "english_manual": "Python's manual"}


def read_scaling(name: str) -> scaling_report.Document:
    return msgspec.convert(read(name), scaling_report.Document, str_keys=True)


def _tabulate_worths(name: str, *, already_shown_in: str | None = None) -> Rows:
    """Yield the swarms and targets of a result file, except those that are also in the file `already_shown_in`."""
    document = read_scaling(name)
    swarms = document.results
    targets = document.bars
    if already_shown_in is not None:
        earlier = read_scaling(already_shown_in)
        swarms = [swarm for swarm in swarms if swarm not in earlier.results]
        targets = [target for target in targets if target not in earlier.bars]

    yield scaling_report.HEADER
    for swarm in swarms:
        yield scaling_report.cells(swarm)
    for target in targets:
        yield f"{target.text}: {format_verdict(target.is_met)}, {target.figure}"
    yield scaling_report.setting_text(document)
    yield Source(name)


def _tabulate_baselines(name: str) -> Rows:
    yield scaling_report.BASELINE_HEADER
    for baseline in read_scaling(name).baselines:
        yield scaling_report.baseline_cells(baseline)
    yield Source(name)


@table("What a swarm is worth", "Simulated")
def swarm_worth() -> Rows:
    """The *worth* of a swarm is its speed-up over one GPU: the tokens that tuned data-parallel training needs to reach
    the swarm's held-out loss, divided by the tokens of one peer. The benchmark trains tiny models in one process with
    Tapestry's own optimizers, codecs, guards and outer step. To plan a run on home links, use the row
    `public run's rounds`, because it synchronises about as rarely as a billion parameters allow at 20 Mbit/s. Brackets
    give the range over the seeds, and a target is met only if every seed meets it. One per cent of loss changes the
    worth by about a fifth, so small differences mean little.

    ![Held-out loss against tokens, and worth against peers](RESULTS/scaling.png)

    - The [public run](network.md#a-run-of-home-pcs) is our reference scenario, in which home PCs train a large model.
    - `defaults` is the recipe that `found` writes for a billion parameters, with the learning rate of the tiny model
      and shorter rounds. We estimate that it has one critical batch between syncs, and the public run three.
    - `0.9` is the recipe of that release, which has no outer momentum.
    - `averaged in every step` takes the exact mean without delay, which home links cannot carry. It was tuned only
      coarsely, so the true ceiling may be higher.
    - Results arrive late by 0.19 of the time between syncs on average. With 32 peers that is less than one step, which
      only a scale model can achieve.
    - Every training warms up over the first tenth of its tokens and decays over the last fifth. The recipe was chosen
      on another text and seed.
    """
    return _tabulate_worths("scaling.json")


@table("Tuned baselines", "Simulated")
def tuned_baselines() -> Rows:
    """These are the data-parallel runs against which the worth is calculated. Each has its own hyperparameters, which
    were halved and doubled on the first seed until no change gained 0.2 %. The better of AdamW and Muon was chosen at
    an eighth of the tokens. Between two baselines, the worth is interpolated in the logarithm of the tokens.
    """
    return _tabulate_baselines("scaling.json")


@table("Unequal and absent peers", "Simulated")
def worth_of_unequal_peers() -> Rows:
    """This table repeats the benchmark under harder conditions. With `a third missing`, a new random third of the peers
    is away for every four rounds and loses the steps that it has not yet sent. The total speed is the equivalent number
    of equal peers that are always present. `contiguous fragments` is the layout that runs with clusters use.
    """
    return _tabulate_worths("rough/scaling.json", already_shown_in="scaling.json")


@table("A very short run", "Simulated")
def worth_in_a_short_run() -> Rows:
    """With only 30 outer steps, outer momentum has little time to help. Every peer makes the same number of steps in
    each swarm, and the baselines are tuned only in their learning rate. The held-out text is of a different kind from
    the training text. The rows `0.8` and `0.9` use the recipes of those releases.
    """
    return _tabulate_worths("short/scaling.json")


@table("Larger models", "Simulated")
def worth_for_a_larger_model() -> Rows:
    """This model has ten times the parameters of the first benchmark and trains on the same tokens. Both recipes are
    worth more here, and the lead over release 0.9 is smaller. The worth of training a still larger model from scratch
    has not been measured.
    """
    return _tabulate_worths("long-large/scaling.json")


@table("Baselines of the larger model", "Simulated")
def baselines_of_the_larger_model() -> Rows:
    """To save CPU time, the two longest baselines reuse the hyperparameters of the one before them. A full search might
    improve them, so the worth of the larger model may be somewhat overstated.
    """
    return _tabulate_baselines("long-large/scaling.json")


@table("Continued pre-training", "Measured")
def continued_pretraining() -> Rows:
    """Two real peers continue SmolLM2-135M-Instruct on Debian's German fortunes, with English fortunes as replay text.
    They train on at least 65,536 tokens, which is far too little to teach a language. Plain `transformers` then scores
    the bfloat16 export on 20,000 unseen tokens of each text. Python's manual resembles nothing in the run, so its row
    shows how much the model forgets.
    """
    name = "continued/smollm2-135m.json"
    document = read(name)
    yield "loss, nats a token", "original", "export", "change"
    for text, label in _SCORED_TEXTS.items():
        loss_before = document["before"]["loss"][text]
        loss_after = document["after"]["loss"][text]
        yield label, f"{loss_before:.3f}", f"{loss_after:.3f}", f"{document['change_percent'][text]:+.1f} %"
    yield Source(name)


@table("Replay in a consortium", "Measured")
def replay_in_a_consortium() -> Rows:
    """Three real members continue pythia-14m under secure sums, each on its own third of the German fortunes. They do
    so once without replay, and once with English fortunes at the default share. The table gives the change in loss on
    5,000 unseen tokens of each text, so a positive change is forgetting. Each run has one seed and about 28,000 tokens.
    """
    name = "continued/replay.json"
    document = read(name)
    yield "loss, nats a token", "original", "without replay", "with replay", "forgetting at least halved"
    for text, label in _SCORED_TEXTS.items():
        loss_before = document["before"][text]
        without_replay = document["runs"]["without_replay"]["loss"][text] - loss_before
        with_replay = document["runs"]["with_replay"]["loss"][text] - loss_before
        verdict = format_verdict(with_replay <= without_replay / 2) if without_replay > 0 else ""
        yield label, f"{loss_before:.3f}", f"{without_replay:+.3f}", f"{with_replay:+.3f}", verdict
    yield Source(name, "make lab NAME=replay")


@table("The worth of peers that continue a model", "Simulated")
def worth_in_continued_pretraining() -> Rows:
    """Here a swarm continues an open model on Indonesian text, with the rounds of the public run. A higher learning
    rate both learns and forgets more, so each data-parallel baseline gets the best rate at which it forgets no more
    than the swarm. The worth is the number of such replicas that learn as much. The old text is Python's manual, which
    no peer sees, and the recipe of release 0.8 damages it too much to be given a worth.

    Do not carry these figures over to larger models. The run is short, its batches are tiny, only the most frequent
    tokens are trained and scored, and this model forgets much more easily than SmolLM2.
    """
    name = "continued/scaling.json"
    document = msgspec.convert(read(name), continued_report.Document)
    yield continued_report.HEADER
    yield from continued_report.rows(document, document.results + document.baselines)
    yield continued_report.setting_text(document)
    yield Source(name)
