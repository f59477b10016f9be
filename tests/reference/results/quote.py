"""The result table on the costs that `join` quotes. Its docstring is printed with it, as `table.py` explains."""

from peers.terminal.figures import format_size
from tests.reference.results.table import Rows, Source, read, table


@table("The quote and real volunteers", "Measured")
def real_volunteers() -> Rows:
    """Two volunteers at 20 Mbit/s train pythia-14m on their CPUs, and each gives way to three imitated games. The
    kernel counts their traffic and disk writes for the whole run, including the model's download and the finish.

    The upper ends of the traffic are shown without the gigabyte that they allow for a month of rest. A game lasts for
    two rounds here, so the peers catch up without downloading the model again.
    """
    name = "quote/games.json"
    run = read(name)
    yield "PC", "cost", "quoted by `join`", "measured"
    for kind, label in (("dialable", "dialable"), ("behind_nat", "behind NAT")):
        for cost in ("traffic", "writes"):
            figures = run["pcs"][kind][cost]
            quoted = " to ".join(map(format_size, figures["quoted_bytes"]))
            yield label, cost, quoted, format_size(figures["measured_bytes"])
    yield Source(name)
