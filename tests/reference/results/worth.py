"""Result tables on what a swarm learns. Each docstring is printed with its table, as `table.py` explains."""

import msgspec

from benchmarks.scaling import report as scaling_report
from benchmarks.scaling.swarms import CEILING, DEFAULTS, PUBLIC, RELEASE_0_9
from tests.reference.results.table import Rows, Source, read, table

_SWARM_LABELS = {
    PUBLIC: "home links",
    DEFAULTS: "faster links",
    RELEASE_0_9: "faster links, without outer momentum",
    CEILING: "averaged in every step",
}
_SCORED_TEXTS = {"german": "German fortunes", "english": "English fortunes", "english_manual": "Python's manual"}


@table("What a swarm is worth", "Simulated")
def swarm_worth() -> Rows:
    """The *worth* of a swarm is its speed-up over one GPU: the tokens that tuned data-parallel training needs to reach
    the swarm's held-out loss, divided by the tokens of one peer. The benchmark trains tiny models in one process with
    Tapestry's own optimizers, codecs, guards and outer step, so treat its figures as a trend and not as a forecast.
    Brackets give the range over the seeds. One per cent of loss changes the worth by about a fifth, so small
    differences mean little.

    - `home links` synchronises about as rarely as a billion parameters allow at 20 Mbit/s, and `faster links` more
      often. Both have the recipe that `found` writes for a billion parameters, with the tiny model's learning rate.
    - `averaged in every step` takes the exact mean without delay, which home links cannot carry. It was tuned only
      coarsely, so the true ceiling may be higher.
    - Results arrive late by 0.19 of the time between syncs on average. With 32 peers that is less than one step, which
      only a scale model can achieve.
    - Each data-parallel baseline has its own batch, rate and weight decay, and the better of AdamW and Muon. The
      swarms' recipe was chosen on another text and seed. The baselines' search can stop at a local optimum,
      which overstates the worth.
    """
    name = "scaling.json"
    document = msgspec.convert(read(name), scaling_report.Document, str_keys=True)

    yield "swarm", "peers", "steps between syncs", "bits per byte", "worth"
    for swarm_name, label in _SWARM_LABELS.items():
        for swarm in document.results:
            if swarm.name == swarm_name:
                loss = f"{swarm.bits_per_byte:.3f}"
                yield label, swarm.peers, swarm.inner_steps, loss, scaling_report.worth_text(swarm)
    yield f"The model has {document.parameters:,} parameters, and every swarm trains on the same tokens."
    yield Source(name)


@table("Replay in a consortium", "Measured")
def replay_in_a_consortium() -> Rows:
    """Three real members continue pythia-14m under secure sums, each on its own third of Debian's German fortunes. They
    do so once without replay, and once with English fortunes at the default share. The table gives the change in loss
    on 5,000 unseen tokens of each text, so a positive change is forgetting. Python's manual resembles nothing in the
    run. Each run has one seed and about 28,000 tokens.
    """
    name = "continued/replay.json"
    document = read(name)
    yield "loss, nats a token", "original", "without replay", "with replay"
    for text, label in _SCORED_TEXTS.items():
        loss_before = document["before"][text]
        without_replay = document["runs"]["without_replay"]["loss"][text] - loss_before
        with_replay = document["runs"]["with_replay"]["loss"][text] - loss_before
        yield label, f"{loss_before:.3f}", f"{without_replay:+.3f}", f"{with_replay:+.3f}"
    yield Source(name, "make lab NAME=replay")
