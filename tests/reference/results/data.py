"""Tables on packing text into corpora."""

from statistics import mean
from typing import Any

from peers.terminal.figures import format_size
from tests.reference.results.table import Rows, Source, read, table, verdict


def _text(row: Any) -> str:
    spaces = "with" if row["has_spaces"] else "without"
    return f"{row['text_bytes'] / 1e6:,.0f} MB {spaces} spaces" + ", in one row" * row["is_one_row"]


@table("Packing speed", "Measured")
def packing_speed() -> Rows:
    """`tapestry corpus pack` tokenises synthetic JSON lines with SmolLM2's tokenizer. Its speed is given as a share of
    what the `tokenizers` library achieves on rows that are already in memory, and the target is 80 % of `encode_batch`.
    Against `encode_batch_fast`, packing would miss that target. Each figure is the median of three pairs of runs, and a
    single pair can be off by a fifth. One thread reads and writes, which will limit a machine with many cores.
    """
    yield "text", "`encode_batch`: CPU time", "wall time", "`encode_batch_fast`: CPU time", "wall time"
    for row in read(name := "packing-speed.json")["rows"]:
        shares = (
            row["speed"][call][clock] for call in ("encode_batch", "encode_batch_fast") for clock in ("cpu_s", "wall_s")
        )
        yield _text(row), *(f"{100 * share:.0f} %" for share in shares)
    yield Source(name)


@table("Packing memory", "Measured")
def packing_memory() -> Rows:
    """Packing streams its input, so its memory should stay below 2 GB however large the corpus is. A single very long
    row needs more than many short ones, because it is held several times while it is read. The rows marked `new` also
    train a tokenizer of 32,768 tokens, and the largest inputs use a small tokenizer to save time.
    """
    yield "text", "tokenizer", "peak memory", "CPU seconds"
    for row in read(name := "packing.json")["rows"]:
        cpu_s = mean(run["cpu_s"] for run in row["runs"]["pack"])
        yield _text(row), row["tokenizer"].rpartition("/")[2], format_size(row["peak_bytes"]), f"{cpu_s:.0f}"
    yield Source(name)


@table("Packing many documents", "Measured")
def packing_growth() -> Rows:
    """This benchmark checks how time and memory grow with the number of items. It packs conversations of 1 kB, and
    documents of 10 kB in five formats, once at each of two sizes, with a tenth of them duplicates. Its PDFs are simple,
    and typeset ones take several times as long.
    """
    found = read(name := "packing-growth.json")
    bars = found["bars"]
    yield (
        "input",
        "CPU seconds",
        f"growth, at most {bars['cpu_s']}",
        "peak memory, MB",
        f"growth, at most {bars['peak_bytes']}",
    )
    for kind, (small, large) in found["runs"].items():
        cells = [f"{small['count']:,} and {large['count']:,} {kind}"]
        for key, unit in (("cpu_s", 1), ("peak_bytes", 1e6)):
            times = large[key] / small[key]
            cells.append(f"{small[key] / unit:.0f} and {large[key] / unit:.0f}")
            cells.append(f"{times:.2f}, {verdict(times <= bars[key])}")
        yield cells
    yield Source(name)


@table("Conversations", "Measured")
def conversations() -> Rows:
    """The trainer fills each sequence with several whole conversations, so that little of it is padding. The table
    shows the effect for questions and answers from Debian's German manuals, with SmolLM2's tokenizer. All figures are
    shares of the tokens in one epoch, and the targets are the answer tokens that the loss counts.
    """
    document = read(name := "adapters/conversations.json")
    yield "sequence length", "padding", "padding with one conversation a sequence", "targets"
    for row in document["rows"]:
        shares = (row[f"{each}_share"] for each in ("padding", "unpacked_padding", "target"))
        yield f"{row['length']:,}", *(f"{100 * share:.1f} %" for share in shares)
    packed = document["packing"]
    index = document["index"]
    yield (
        f"Packing these {packed['conversations']:,} conversations of {packed['tokens']:,} tokens takes "
        f"{packed['cpu_s']:.1f} CPU seconds."
    )
    yield (
        f"A trainer's index of {index['conversations']:,} such conversations keeps {index['kept_bytes'] / 1e6:.0f} MB. "
        f"Making it takes {index['peak_bytes'] / 1e6:.0f} MB and {index['cpu_s']:.1f} CPU seconds."
    )
    yield Source(name, "python -m tests.lab.packing.conversations --out conversations.json")
