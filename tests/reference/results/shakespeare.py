"""Result tables of the lab `shakespeare`. Each docstring is printed with its table, as `table.py` explains."""

import msgspec

from tests.lab.shakespeare import report
from tests.lab.shakespeare.verdict import Row, Verdict
from tests.reference.results.table import Rows, Source, format_verdict, read, table

_NAME = "shakespeare.json"
_SOURCE = Source(_NAME, "make lab NAME=shakespeare TEXT=FILE")
_TIME_NAME = "trainer-time.json"
_TIME_ROWS = {
    "release": "trainers of release 0.11",
    "trainers": "built-in trainers",
    "bare_loops": "bare loops",
    "bare_loops_same_products": "bare loops with the trainers' products",
}


@table("Four peers beside DDP, torchft and hivemind", "Measured")
def equal_tokens() -> Rows:
    """nanoGPT's model for CPUs, a GPT-2 with 834,304 parameters, learns Shakespeare on equal tokens. The first rows use
    nanoGPT's AdamW recipe, and the rest use Muon. The rivals' Muon is tuned for this model on a part of the training
    text, while Tapestry gets its defaults. Losses are in nats per character, as the mean and range of three seeds,
    or from one seed where there is no range. *Worth* is the tokens that one machine needs for the same loss, in units
    of one peer's tokens.

    ![The loss of each way to train, beside that of one machine](RESULTS/shakespeare.png)

    - The four peers share two cores, so the table does not compare speed. The rivals wait for every averaging, which
      costs them no tokens. The built-in trainers keep training, and get each result a third of a round late.
    - Tapestry's losses depend on the machine, because most of its rounds follow the clock.
    - A volunteer's trainer runs at a lower priority than its node, and a member's does not. On shared cores, the
      consortia therefore get their results later.
    - The rivals were tuned on half the tokens, so their rate can be too high for the whole run. The *bare loop* shows
      this: it is one process with the built-in trainer's rate and batch, and beats the tuned machine.
    - With one peer late and one killed, about three train at a time, so each makes more of the steps.
    - The row *simulator* is simulated, by the code behind `tapestry bench scaling`. That has no clock, so it is given
      the real run's number of rounds and the delay of their results.
    - Bytes include all headers and what servers send. torchft sends float32, because it quantises only on GPUs.
    """
    yield report.HEADER
    for row in msgspec.convert(read(_NAME)["rows"], list[Row]):
        yield report.format_row(row)
    yield _SOURCE


@table("Targets on equal tokens", "Measured")
def targets() -> Rows:
    """These compare the rows above. A *spread* is the larger of the two rows' ranges over the seeds."""
    yield "target", "figure", "outcome"
    for target, verdict in msgspec.convert(read(_NAME)["bars"], dict[str, Verdict]).items():
        yield target, verdict.figure, "**missed**" if verdict.outcome == "missed" else verdict.outcome
    yield _SOURCE


@table("Where the trainers' time goes", "Measured")
def trainer_time() -> Rows:
    """The four built-in trainers above, beside those of release 0.11 with the same commands. The *bare loops* are four
    plain PyTorch loops at once that never communicate, with the trainers' model, optimizer, batch and tokens. Times are
    the CPU seconds of all four in one run. *Start-up* lasts until the first step, and nodes are not counted.

    - Release 0.11 chose half the batch, so it made twice as many of Muon's steps.
    - On this processor, the trainers compute their linear layers [with oneDNN](../../guides/hardware.md), whereas
      PyTorch's default is MKL. Where MKL is as fast, they gain nothing from that. The last row therefore shows what
      Tapestry itself adds.
    - That addition is mostly spot checks, scores of held-out text, and the handover in each round. The first two spot
      checks do not wait for their budget, which weighs on so short a run.
    - The rows run one after the other, and the same bare loops' time has differed by a tenth between two runs of the
      lab. The trainers of release 0.11 may also get very unequal shares of the cores, which the result file shows.
    """
    yield "who", "batch", "steps", "loss", "start-up", "training", "of it gradients", "of it the optimizer"
    rows = read(_TIME_NAME)["rows"]
    for name, label in _TIME_ROWS.items():
        row = rows[name]
        loss = f"{row['loss']:.3f}" if "loss" in row else ""
        times = (row.get(f"{part}_cpu_s") for part in ("start_up", "training", "gradients", "optimizer"))
        shown_times = ("" if cpu_s is None else f"{cpu_s:.0f}" for cpu_s in times)
        yield label, row["batch_size"], f"{sum(row['steps_by_peer']):,}", loss, *shown_times
    yield Source(_TIME_NAME)


@table("Targets for the trainers' time", "Measured")
def time_targets() -> Rows:
    """These divide a figure of the built-in trainers by that of another row above. Times leave out the start-up."""
    yield "the trainers'", "ratio", "at most", "outcome"
    for target, bar in read(_TIME_NAME)["bars"].items():
        yield target, f"{bar['ratio']:.3f}", bar["limit"], format_verdict(bar["is_met"])
    yield Source(_TIME_NAME)
