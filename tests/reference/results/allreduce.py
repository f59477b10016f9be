"""Result tables on the speed of the all-reduce. Each docstring is printed with its table, as `table.py` explains."""

from statistics import mean, median
from typing import Any

import msgspec

from benchmarks.allreduce.run import Document, Result, Speedup, speedup
from tests.reference.results.table import Rows, Source, format_percent, list_results, read, table

PLAIN_RESULT = "allreduce/4x128.json"
_SECURE_RESULT = "allreduce/4x128-secure.json"


def read_engines(name: str) -> tuple[Result, ...]:
    """Return the whole node of a result file, followed by the bare round and the baselines."""
    document = msgspec.convert(read(name), Document)
    assert document.whole_node is not None
    return document.whole_node, *document.results


def _compare_engines(name: str) -> Rows:
    """Yield a row for each engine in a result file, and how ours compare with hivemind."""
    engines = read_engines(name)
    whole_node, bare, hivemind, *_ = engines
    assert hivemind.engine == "hivemind"
    titles = {whole_node.engine: "Tapestry's whole node", bare.engine: "Tapestry's bare round"}

    yield "engine", "seconds", "CPU seconds a peer", "MB sent by a peer", "error"
    for result in engines:
        yield (
            f"{titles.get(result.engine, result.engine)}, {result.codec}",
            f"{result.whole_s:.2f}",
            f"{result.whole_cpu_s:.2f}",
            f"{result.wire_bytes_per_peer / 1e6:.1f}",
            format_percent(result.rms_error),
        )
    yield speedup(whole_node, hivemind).describe("The whole node's round")


@table("All-reduce", "Measured")
def whole_round() -> Rows:
    """Four processes average 128 MB of float32 over loopback, so this table shows the cost in CPU time rather than
    bandwidth. The times include forming the group, and only Tapestry also votes and takes an outer step. The
    *whole node* has what `found --member` switches on: a disk, a ledger, guards, outer momentum, verified means and one
    tolerated fault. Unlike in such a run, one round carries the whole vector, and no trainer scores the new model. The
    *bare round* has none of these checks, and gloo does not even encrypt. The error is the relative root mean square
    against the exact mean.

    The engines take turns round by round, and each repetition starts new processes and gives one ratio. The ratio also
    depends on the processor and the disk. Nodes run under `SCHED_BATCH`, which helps when processes share a core, while
    hivemind uses the default scheduler.
    """
    yield from _compare_engines(PLAIN_RESULT)
    yield Source(PLAIN_RESULT, "make lab NAME=allreduce")


@table("A secure round", "Measured")
def secure_round() -> Rows:
    """Four processes average 128 MB of float32 as above, but with secure aggregation in one byte. Here the bare round
    also verifies its means and tolerates one fault. hivemind averages in 8 bits without masks.
    """
    yield from _compare_engines(_SECURE_RESULT)
    yield Source(_SECURE_RESULT, "make lab NAME=secure_round")


@table("Flower's SecAgg+", "Measured")
def flower() -> Rows:
    """The bare secure round above takes turns with Flower's own client mod and server workflow, on the same vectors.

    The comparison favours Flower. Its clients are threads that hand their messages to the server by reference, so its
    figures include no transport and no encryption, and its bytes are those of the masked vectors alone. Its round ends
    when the server has the mean, which no client receives. Its CPU time includes a quarter of the server's. In both
    systems all pairs mask. Flower's mean is far more exact, because it sends 64-bit integers whatever the range of its
    quantiser, whereas Tapestry relies on error feedback.
    """
    run = read("flower.json")
    labels = {"tapestry": "Tapestry's bare round", "flower": f"Flower {run['flower']}: without transport"}

    yield "engine", "seconds", "CPU seconds a peer", "MB sent by a peer", "error"
    for engine, label in labels.items():
        figures = run["engines"][engine]
        yield (
            label,
            f"{figures['whole_s']:.2f}",
            f"{figures['cpu_s_per_peer']:.2f}",
            f"{figures['sent_bytes_per_peer'] / 1e6:.1f}",
            format_percent(figures["rms_error"], decimals=4),
        )
    ratios = tuple(run["ratios"])
    ratio = Speedup(engine="Flower", median=run["ratio"], min=min(ratios), max=max(ratios), ratios=ratios)
    yield ratio.describe("The bare round")
    yield Source("flower.json", "make lab NAME=secure_round")


@table("A step in mode gradient", "Measured")
def gradient_steps() -> Rows:
    """Four loops train a GPT-2 of 0.8 million parameters on loopback, and average their gradients after each batch.
    The times include that batch. Tapestry has the defaults of `found --mode gradient`, with a server, a disk and a
    vote in every step. `hivemind.Optimizer` is tuned, and averages in float16. Its peers keep adding batches until
    they learn that an epoch is due, so an epoch holds more tokens than a step does.
    """
    run = read("gradient-steps.json")
    labels = {
        "no averaging": "four loops without averaging",
        "tapestry": "a step of Tapestry",
        "hivemind": f"an epoch of hivemind, matchmaking of {run['matchmaking_s']:g} s",
    }
    yield "engine", "seconds", "with all four peers"
    for engine, label in labels.items():
        whole_share = mean(repetition[engine]["whole_share"] for repetition in run["runs"])
        share_cell = "" if engine == "no averaging" else format_percent(whole_share, decimals=0)
        yield label, f"{run['median_step_s'][engine]:.2f}", share_cell

    ratios = tuple(run["ratios"])
    ratio = Speedup(engine="hivemind", median=median(ratios), min=min(ratios), max=max(ratios), ratios=ratios)
    yield ratio.describe("Tapestry's step")
    yield Source("gradient-steps.json")


@table("Codecs", "Measured")
def codecs() -> Rows:
    """Each codec encodes and decodes Gaussian values in one thread. Speeds are medians, in GB of float32 per CPU
    second. The error is that of a single encoding, which error feedback mostly cancels during training.
    """
    yield "codec", "bytes an element", "encode", "decode", "error"
    for result in read("quantise.json")["results"]:
        yield (
            result["codec"],
            f"{result['bytes_per_element']:.2f}",
            f"{result['quantise_gb_s']:.2f}",
            f"{result['dequantise_gb_s']:.2f}",
            format_percent(result["rms_error"], decimals=2),
        )
    yield Source("quantise.json", "tapestry bench quantise")


def _format_wan_row(scenario: Any) -> tuple[object, ...]:
    share_of_ideal = format_percent(scenario["efficiency"], decimals=0)
    if scenario["saturated"]:
        share_of_ideal += ", CPUs saturated"
    whole_round_s = scenario["form_s"] + scenario["seconds"] + scenario["commit_s"]
    return (
        f"`{scenario['name']}`",
        scenario["about"],
        scenario["mb"],
        f"{scenario['seconds']:.1f}",
        share_of_ideal,
        f"{whole_round_s:.1f}",
    )


@table("Slow and distant links", "Measured")
def slow_links() -> Rows:
    """Real peers average in int8 over shaped links between network namespaces, using TCP BBR. The ideal is the transfer
    time that the links would allow if headers cost nothing, and `regions-flat` is compared with the ideal of `regions`.
    The links are idle for 12 seconds before each round, as they are while peers train.

    `tapestry bench wan` needs Linux with `ip`, `tc` and `/dev/net/tun`, and either root or unprivileged user
    namespaces. If it reports that the CPUs are saturated, add `--slower 2`. TCP CUBIC starts slowly after a pause, so
    use BBR or set `net.ipv4.tcp_slow_start_after_idle=0`.
    """
    yield "scenario", "links", "MB", "transfer, s", "of the ideal speed", "whole round, s"
    for name in list_results("wan/*.json"):
        for scenario in read(name)["scenarios"]:
            yield _format_wan_row(scenario)
        yield Source(name, "make lab NAME=wan")
