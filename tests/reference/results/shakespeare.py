"""Result tables of the lab `shakespeare`. Each docstring is printed with its table, as `table.py` explains."""

import msgspec

from tests.lab.shakespeare import report
from tests.lab.shakespeare.verdict import Row, Verdict
from tests.reference.results.table import Rows, Source, read, table

_NAME = "shakespeare.json"
_SOURCE = Source(_NAME, "make lab NAME=shakespeare TEXT=FILE")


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
