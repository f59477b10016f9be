"""Result tables on packing text into corpora. Each docstring is printed with its table, as `table.py` explains."""

from statistics import mean
from typing import Any

from peers.terminal.figures import format_size
from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table


def _describe_input(row: Any) -> str:
    spaces = "with spaces" if row["has_spaces"] else "without spaces"
    description = f"{row['text_bytes'] / 1e6:,.0f} MB {spaces}"
    if row["is_one_row"]:
        description += ", in one row"
    return description


@table("Packing speed", "Measured")
def packing_speed() -> Rows:
    """`tapestry corpus pack` tokenises synthetic JSON lines with SmolLM2's tokenizer. Its speed is given as a share of
    what the `tokenizers` library achieves on rows that are already in memory, and the target is 80 % of `encode_batch`.
    Against `encode_batch_fast`, packing would miss that target. Each figure is the median of three pairs of runs, and a
    single pair can be off by a fifth. One thread reads and writes, which will limit a machine with many cores.
    """
    name = "packing-speed.json"
    yield "text", "`encode_batch`: CPU time", "wall time", "`encode_batch_fast`: CPU time", "wall time"
    for row in read(name)["rows"]:
        cells = [_describe_input(row)]
        for baseline in ("encode_batch", "encode_batch_fast"):
            share_of_speed = row["speed"][baseline]
            cells.append(format_percent(share_of_speed["cpu_s"], decimals=0))
            cells.append(format_percent(share_of_speed["wall_s"], decimals=0))
        yield cells
    yield Source(name)


@table("Packing memory", "Measured")
def packing_memory() -> Rows:
    """Packing streams its input, so its memory should stay below 2 GB however large the corpus is. A single very long
    row needs more than many short ones, because it is held several times while it is read. The rows marked `new` also
    train a tokenizer of 32,768 tokens, and the largest inputs use a small tokenizer to save time.
    """
    name = "packing.json"
    yield "text", "tokenizer", "peak memory", "CPU seconds"
    for row in read(name)["rows"]:
        tokenizer_name = row["tokenizer"].split("/")[-1]
        cpu_s = mean(run["cpu_s"] for run in row["runs"]["pack"])
        yield _describe_input(row), tokenizer_name, format_size(row["peak_bytes"]), f"{cpu_s:.0f}"
    yield Source(name)


@table("Packing many documents", "Measured")
def packing_growth() -> Rows:
    """This benchmark checks how time and memory grow with the number of items. It packs conversations of 1 kB, and
    documents of 10 kB in five formats, once at each of two sizes, with a tenth of them duplicates. Its PDFs are simple,
    and typeset ones take several times as long.
    """
    name = "packing-growth.json"
    document = read(name)
    max_growth = document["bars"]

    yield (
        "input",
        "CPU seconds",
        f"growth, at most {max_growth['cpu_s']}",
        "peak memory, MB",
        f"growth, at most {max_growth['peak_bytes']}",
    )
    for input_kind, (small_run, large_run) in document["runs"].items():
        cells = [f"{small_run['count']:,} and {large_run['count']:,} {input_kind}"]
        for key, unit in (("cpu_s", 1), ("peak_bytes", 1e6)):
            growth = large_run[key] / small_run[key]
            cells.append(f"{small_run[key] / unit:.0f} and {large_run[key] / unit:.0f}")
            cells.append(f"{growth:.2f}, {format_verdict(growth <= max_growth[key])}")
        yield cells
    yield Source(name)


@table("Conversations", "Measured")
def conversations() -> Rows:
    """The trainer fills each sequence with several whole conversations, so that little of it is padding. The table
    shows the effect for questions and answers from Debian's German manuals, with SmolLM2's tokenizer. All figures are
    shares of the tokens in one epoch, and the targets are the answer tokens that the loss counts.
    """
    name = "adapters/conversations.json"
    document = read(name)

    yield "sequence length", "padding", "padding with one conversation a sequence", "targets"
    for row in document["rows"]:
        shares = [format_percent(row[key]) for key in ("padding_share", "unpacked_padding_share", "target_share")]
        yield f"{row['length']:,}", *shares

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
