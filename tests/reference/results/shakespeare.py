"""The result table of the lab `shakespeare`. Its docstring is printed with it, as `table.py` explains."""

import msgspec

from tests.lab.shakespeare import report
from tests.lab.shakespeare.verdict import Row
from tests.reference.results.table import Rows, Source, read, table

_NAME = "shakespeare.json"


def read_rows() -> list[Row]:
    return msgspec.convert(read(_NAME)["rows"], list[Row])


@table("Four peers beside DDP, torchft and hivemind", "Measured")
def equal_tokens() -> Rows:
    """nanoGPT's model for CPUs, a GPT-2 with 834,304 parameters, learns Shakespeare on equal tokens. The rows before
    `one machine, tuned` use nanoGPT's AdamW recipe, and the rest use Muon. The rivals' Muon is tuned for this model on
    a part of the training text, while Tapestry gets its defaults. Losses are in nats per character, as the mean and
    range of three seeds, or from one seed where there is no range. *Worth* is the tokens that one machine needs for the
    same loss, in units of one peer's tokens, so four perfect peers would be worth 4.

    ![The loss of each way to train, beside that of one machine](RESULTS/shakespeare.png)

    - The four peers share two cores, so the table does not compare speed. The rivals wait for every averaging, which
      costs them no tokens, while the built-in trainers keep training and get each result late.
    - Tapestry's losses and bytes depend on the machine, because most of its rounds follow the clock, so that slower
      trainers average more often. On shared cores, the consortia get their results later than the volunteers, whose
      trainers run at a lower priority than their nodes.
    - The rivals were tuned on half the tokens, so their rate can be too high for the whole run. The *bare loop* is one
      process with the built-in trainer's rate and batch, and does about as well as the tuned machine.
    - Muon's step is costly beside so small a batch, and more so on this CPU, which has no units for bf16.
    - With one peer late and one killed, about three train at a time, so each makes more of the steps.
    - The row *simulator* comes from the code behind [the simulated speed-ups](#what-a-swarm-is-worth), which is given
      the real run's number of rounds and the delay of their results.
    - Every rank of the tuned DDP repeats Muon's step. That is much of its CPU time, and the ranks could share the work.
    - Bytes include all headers and what servers send. DDP and torchft send float32, and torchft could quantise on GPUs.
    """
    yield report.HEADER
    for row in read_rows():
        yield report.format_row(row)
    yield Source(_NAME, "make lab NAME=shakespeare TEXT=FILE")
