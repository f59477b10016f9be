"""Result tables on the speed of the all-reduce. Each docstring is printed with its table, as `table.py` explains."""

from pathlib import Path
from statistics import mean, median
from typing import Any

import msgspec

from benchmarks.allreduce.run import Document, Result, Speedup, speedup
from tests.reference.results.table import Rows, Source, format_percent, format_verdict, list_results, read, table

_MAIN_RESULT = "allreduce/4x128.json"
_TARGET_SPEEDUP = 3.5
_SECURE_RESULT = "allreduce/4x128-secure.json"
_TARGET_SECURE_SPEEDUP = 2.5
_TARGET_SECURE_MB = 57
_TARGET_PEAK_BYTES = 16
_TARGET_GRADIENT_SPEEDUP = 3
_TARGET_LOOP_NS = 3
"""The most CPU time that a node's event loop should take per parameter and round."""
_TARGET_COMPUTE_SHARES = {"1b-100mbit": 0.97, "7b-1gbit": 0.95}
_MAX_STEPS_OVER_PLAN = 1.5


def _cite_allreduce(name: str) -> Source:
    """Return a result file of `bench allreduce` as a source, with the command that reproduces it."""
    tapestry, *other_engines = read(name)["results"]
    command = f"tapestry bench allreduce --peers {tapestry['peers']} --mb {tapestry['mb']}"
    if tapestry["codec"] != "int8":
        command += f" --codec {tapestry['codec']}"
    command += f" --rounds {tapestry['rounds']}"
    repetitions = len(tapestry.get("repetitions_whole_s", ()))
    if repetitions:
        command += f" --repetitions {repetitions}"
    for result in other_engines:
        engine = result["engine"]
        if engine.startswith("tapestry-"):
            command += f" --variant {engine.removeprefix('tapestry-')}"
        else:
            command += f" --baseline {engine}"
    return Source(name, command)


def _read_engines(name: str) -> tuple[Result, ...]:
    """Return the whole node of a result file, followed by the bare round and the baselines."""
    document = msgspec.convert(read(name), Document)
    assert document.whole_node is not None
    return document.whole_node, *document.results


def compute_speedup_over_hivemind() -> Speedup:
    whole_node, _, hivemind, *_ = _read_engines(_MAIN_RESULT)
    return speedup(whole_node, hivemind)


def _compare_engines(name: str, target_speedup: float) -> Rows:
    """Yield a row for each engine in a result file, and how ours compare with hivemind."""
    engines = _read_engines(name)
    whole_node, bare, hivemind, *_ = engines
    assert hivemind.engine == "hivemind"
    titles = {whole_node.engine: "Tapestry's whole node", bare.engine: "Tapestry's bare round"}

    yield "engine", "seconds", "of which all-reduce", "CPU seconds a peer", "MB sent by a peer", "error"
    for result in engines:
        yield (
            f"{titles.get(result.engine, result.engine)}, {result.codec}",
            f"{result.whole_s:.2f}",
            f"{result.round_s:.2f}",
            f"{result.whole_cpu_s:.2f}",
            f"{result.wire_bytes_per_peer / 1e6:.1f}",
            format_percent(result.rms_error),
        )

    ratio = speedup(whole_node, hivemind)
    verdict = format_verdict(ratio.median >= target_speedup)
    yield ratio.describe("The whole node's round") + f" The target of {target_speedup} is {verdict}."
    yield speedup(bare, hivemind).describe("The bare round")
    loop_verdict = format_verdict(whole_node.loop_ns_per_parameter <= _TARGET_LOOP_NS)
    yield (
        f"For each parameter, the whole node takes {whole_node.peak_bytes_per_parameter:.1f} bytes of memory and "
        f"{whole_node.node_ns_per_parameter:.1f} ns of CPU time, of which its event loop takes "
        f"{whole_node.loop_ns_per_parameter:.1f} (target {_TARGET_LOOP_NS}: {loop_verdict})."
    )


def _format_with_spread(result: Any, field: str) -> str:
    """Return a figure, followed by its lowest and highest measurement in brackets."""
    # The results of `bench wan` store the spread of their `seconds` under another key.
    spread_key = "data_s" if field == "seconds" else field
    lowest, highest = result["spread"][spread_key]
    return f"{result[field]:.2f} ({lowest:.2f} to {highest:.2f})"


def _format_whole_round_s(result: Any) -> str:
    return f"{result['round_s'] + result['commit_s']:.2f}"


@table("All-reduce", "Measured")
def whole_round() -> Rows:
    """Four processes average 128 MB of float32 over loopback, so this table shows the cost in CPU time rather than
    bandwidth. The all-reduce includes forming the group, and only Tapestry also votes and takes an outer step. The
    *whole node* has what `found --member` switches on: a disk, a ledger, guards, outer momentum, verified means and one
    tolerated fault. Unlike in such a run, one round carries the whole vector, and no trainer scores the new model. The
    *bare round* has none of these checks, and gloo does not even encrypt.

    The engines take turns round by round, and each repetition starts new processes and gives one ratio. The ratio also
    depends on the processor and the disk. Nodes run under `SCHED_BATCH`, which helps when processes share a core, while
    hivemind uses the default scheduler.
    """
    yield from _compare_engines(_MAIN_RESULT, _TARGET_SPEEDUP)
    yield _cite_allreduce(_MAIN_RESULT)


@table("A secure round", "Measured")
def secure_round() -> Rows:
    """Four processes average 128 MB of float32 as above, but with secure aggregation in one byte. Here the bare round
    also verifies its means and tolerates one fault. hivemind averages in 8 bits without masks.
    """
    yield from _compare_engines(_SECURE_RESULT, _TARGET_SECURE_SPEEDUP)
    whole_node, *_ = _read_engines(_SECURE_RESULT)
    traffic_verdict = format_verdict(whole_node.wire_bytes_per_peer <= _TARGET_SECURE_MB * 1e6)
    yield f"The target of at most {_TARGET_SECURE_MB} MB a peer is {traffic_verdict}."
    yield _cite_allreduce(_SECURE_RESULT)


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
    yield Source("flower.json")


@table("The floor of a round", "Measured")
def floor() -> Rows:
    """`native loops` does the [work of a whole node](../../explanations/architecture.md#what-a-round-costs) without any
    protocol, and `disk` only its durable writes. The two can overlap, so the slower one is the floor for a plain round.
    All engines take turns on the same vectors.

    Signatures and protocol work are paid per chunk. Chunks have 1,048,576 values here and above, as `found` plans for
    clusters. The small ones have 262,144 values, which PCs get for a model of this size so that many can own some.
    """
    run = read("floor.json")
    yield "engine", "seconds", "times hivemind"
    for engine, seconds in run["median_s"].items():
        yield engine, f"{seconds:.2f}", f"{run['times_hivemind'][engine]:.2f}"
    yield Source("floor.json")


@table("A node's memory", "Measured")
def node_memory() -> Rows:
    """Four whole nodes average a model of 128 million parameters, and keep all vectors in memory. The figure is the
    highest peak of any node beyond that of an idle one, and includes the base and the update that it shares with its
    trainer. `found` writes four fragments for this model, except in mode `gradient`. With one fragment, the update,
    the old base and the new one alone take 12 bytes, because members score both bases before they vote.
    """
    yield "codec", "fragments", "peak bytes a parameter", "idle node, MB"
    runs = read("node-memory.json")["runs"]
    for run in runs:
        yield run["codec"], run["fragments"], f"{run['peak_bytes_per_parameter']:.1f}", f"{run['idle_bytes'] / 1e6:.0f}"
    worst_bytes = max(run["peak_bytes_per_parameter"] for run in runs if run["fragments"] > 1)
    verdict = format_verdict(worst_bytes <= _TARGET_PEAK_BYTES)
    yield f"The target of {_TARGET_PEAK_BYTES} bytes with the fragments of `found` is {verdict}."
    yield Source("node-memory.json")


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
    verdict = format_verdict(ratio.median >= _TARGET_GRADIENT_SPEEDUP)
    yield ratio.describe("Tapestry's step") + f" The target of {_TARGET_GRADIENT_SPEEDUP} is {verdict}."
    for trial in run["search"]:
        whole_share = format_percent(trial["whole_share"], decimals=0)
        yield (
            f"In the search, a matchmaking time of {trial['matchmaking_s']:g} s gave epochs of "
            f"{trial['step_s']:.2f} s, of which {whole_share} had all four peers."
        )
    yield Source("gradient-steps.json")


def _format_allreduce_row(file_label: str, result: Any) -> tuple[str, ...]:
    # Only Tapestry's engines commit a round, and only some results record their peak memory.
    commits = bool(result["commit_s"])
    peak_bytes = result.get("peak_bytes_per_parameter")
    return (
        file_label,
        f"{result['engine']}, {result['codec']}",
        _format_with_spread(result, "round_s"),
        _format_with_spread(result, "commit_s") if commits else "",
        _format_whole_round_s(result) if commits else "",
        format_percent(result["rms_error"], decimals=2),
        f"{result['commit_cpu_s_per_peer']:.2f}" if commits else "",
        "" if peak_bytes is None else f"{peak_bytes:.1f}",
    )


@table("All-reduce at other sizes", "Measured")
def other_sizes() -> Rows:
    """Compare rows only within one result file, because the files come from different commits and processors. The error
    is the relative root mean square against the exact mean. `tapestry` is the bare round, but its memory is that of a
    node with a disk. `tapestry-disk` adds outer momentum and writes votes, results and checkpoints to disk.
    `tapestry-files` also keeps its vectors in files, which fit the page cache at this size, and `tapestry-verified` is
    the whole node. These runs have one fragment, so a node holds its state twice. Where a command below has no
    `--repetitions`, the engines were timed once, one after another.
    """
    time_titles = "all-reduce, s", "vote and outer step, s", "whole round, s"
    yield "file (peers x MB)", "engine", *time_titles, "error", "outer step, CPU s", "peak bytes a parameter"
    for name in list_results("allreduce/*.json"):
        document = read(name)
        whole_nodes = [document["whole_node"]] if "whole_node" in document else []
        for result in (*whole_nodes, *document["results"]):
            yield _format_allreduce_row(Path(name).stem, result)
        yield _cite_allreduce(name)


@table("Codecs", "Measured")
def codecs() -> Rows:
    """Each codec encodes and decodes Gaussian values in one thread. Speeds are in GB of float32 per CPU second. The
    error is that of a single encoding, which error feedback [mostly cancels during
    training](training.md#quantised-updates).
    """
    yield "codec", "bytes an element", "encode", "decode", "error"
    for result in read("quantise.json")["results"]:
        yield (
            result["codec"],
            f"{result['bytes_per_element']:.2f}",
            _format_with_spread(result, "quantise_gb_s"),
            _format_with_spread(result, "dequantise_gb_s"),
            format_percent(result["rms_error"], decimals=2),
        )
    yield Source("quantise.json", "tapestry bench quantise")


def _format_rest_option(scenario: Any) -> str:
    """Return the option that turns off the pause before each round, if the scenario ran without that pause."""
    return "" if scenario["rest_s"] else " --rest 0"


def _format_wan_row(scenario: Any) -> tuple[object, ...]:
    share_of_ideal = format_percent(scenario["efficiency"], decimals=0)
    if scenario["saturated"]:
        share_of_ideal += ", CPUs saturated"
    whole_round_s = scenario["form_s"] + scenario["seconds"] + scenario["commit_s"]
    return (
        f"`{scenario['name']}{_format_rest_option(scenario)}`",
        scenario["about"],
        scenario["mb"],
        f"{scenario['form_s']:.2f}",
        _format_with_spread(scenario, "seconds"),
        share_of_ideal,
        f"{whole_round_s:.2f}",
    )


@table("Slow and distant links", "Measured")
def slow_links() -> Rows:
    """Real peers average in int8 over shaped links between network namespaces, using TCP BBR. The ideal is the transfer
    time that the links would allow if headers cost nothing, and the target for `even-100` is 90 % of it. By default the
    links are idle for 12 seconds before each round, as they are while peers train. `regions-flat` is compared with the
    ideal of `regions`.
    """
    yield "scenario", "links", "MB", "forming, s", "data, s", "of the ideal", "whole round, s"
    for name in list_results("wan/*.json"):
        scenarios = read(name)["scenarios"]
        for scenario in scenarios:
            yield _format_wan_row(scenario)

        scenario_options = " ".join(f"--scenario {scenario['name']}" for scenario in scenarios)
        shared_options = f"--rounds {scenarios[0]['rounds']}{_format_rest_option(scenarios[0])}"
        yield Source(name, f"tapestry bench wan {scenario_options} {shared_options}")


@table("Lossy links", "Measured")
def lossy_links() -> Rows:
    """Two real processes send for 20 seconds over a new lane, which is Tapestry's connection for bulk data. The link
    has 20 Mbit/s, a round trip of 150 ms and 1 % packet loss each way, and the target is 10 Mbit/s. Where the kernel
    refuses BBR, the lane uses CUBIC. The link test of `join` is shorter, so it can report less than the link carries.
    """
    labels = {"up": "from the PC", "down": "to the PC", "trial": "the link test of `join`"}
    yield "lane", "BBR", "Mbit/s, by seed"
    for row in read("home/lossy.json")["rows"]:
        rates = ", ".join(f"{rate:.1f}" for rate in row["mbit_s"])
        yield labels[row["way"]], row["bbr"], rates
    yield Source("home/lossy.json")


@table("Time spent computing", "Predicted")
def compute_share() -> Rows:
    """Four real nodes with stand-in trainers run on shaped links, with 50 million parameters and a tenth of the real
    durations, to predict how busy the GPUs of a full-size run would be. `1b-100mbit` stands for a billion parameters
    with steps of 4 seconds, and should compute 97 % of the time. `7b-1gbit` stands for seven billion with steps of 14
    seconds, and should reach 95 %. In both, every update must count and a round may take at most 1.5 times its planned
    steps.
    """
    yield "run", "time computing", "waiting for a CPU", "inner steps a round", "parts counted", "targets"
    for run in read("overlap.json")["results"]:
        steps = run["steps_per_round"]
        planned_steps = run["planned_steps"]
        is_busy = run["compute_share"] >= _TARGET_COMPUTE_SHARES[run["name"]]
        is_on_time = steps <= _MAX_STEPS_OVER_PLAN * planned_steps
        all_updates_count = run["counted_share"] == 1
        yield (
            f"`{run['name']}`",
            format_percent(run["compute_share"]),
            format_percent(run["cpu_wait_share"]),
            f"{steps:.1f} of {planned_steps}",
            format_percent(run["counted_share"]),
            format_verdict(is_busy and is_on_time and all_updates_count),
        )
    yield Source("overlap.json", "tapestry bench overlap")
