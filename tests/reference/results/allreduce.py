"""Tables on the speed of the all-reduce, on loopback and on shaped links."""

from pathlib import Path
from typing import Any

import msgspec

from benchmarks.allreduce.run import Result, Speedup, speedup
from tests.reference.results.table import Rows, Source, matching, read, table, verdict

_HEADLINE = "allreduce/4x128.json"
_ROUND_BAR = 5
_LOOP_BAR_NS = 3
_COMPUTE_BARS = {"1b-100mbit": 0.97, "7b-1gbit": 0.95}
_STEPS_BAR = 1.5


def _source(name: str) -> Source:
    ours, *others = read(name)["results"]
    options = "".join(f" --baseline {one['engine']}".replace("baseline tapestry-", "variant ") for one in others)
    sizes = f"--peers {ours['peers']} --mb {ours['mb']} --rounds {ours['rounds']}"
    if repetitions := len(ours.get("repetitions_whole_s", ())):
        sizes += f" --repetitions {repetitions}"
    return Source(name, f"tapestry bench allreduce {sizes}{options}")


def over_hivemind() -> Speedup:
    ours, hivemind, *_ = msgspec.convert(read(_HEADLINE)["results"], list[Result])
    return speedup(ours, hivemind)


def _spread(one: Any, field: str) -> str:
    least, most = one["spread"]["data_s" if field == "seconds" else field]
    return f"{one[field]:.2f} ({least:.2f} to {most:.2f})"


def _whole_s(one: Any) -> str:
    return f"{one['round_s'] + one['commit_s']:.2f}"


@table("All-reduce", "Measured")
def whole_round() -> Rows:
    """Four processes average 128 MB of float32 over loopback, so this table shows the cost in CPU time rather than
    bandwidth. The all-reduce includes forming the group, and only Tapestry also votes and takes an outer step. Tapestry
    signs its means here, but runs without guards, ledger and outer momentum. The engines take turns round by
    round, and each repetition starts new processes and gives one ratio. The ratio also depends on the processor. Nodes
    run under `SCHED_BATCH`, which helps when processes share a core, while hivemind uses the default scheduler.
    """
    ours, hivemind, gloo, *_ = read(_HEADLINE)["results"]
    assert (ours["engine"], hivemind["engine"], gloo["engine"]) == ("tapestry", "hivemind", "gloo")
    yield "engine", "seconds", "CPU seconds a peer", "MB sent by a peer"
    cpu_s = ours["cpu_s_per_peer"] + ours["commit_cpu_s_per_peer"]
    sent_mb = round(ours["wire_bytes_per_peer"] / 1e6)
    yield "Tapestry, int8: whole round, with vote and outer step", _whole_s(ours), f"{cpu_s:.2f}", sent_mb
    for name, one in (("Tapestry, int8", ours), ("hivemind, int8", hivemind), ("gloo, float32, unencrypted", gloo)):
        sent_mb = round(one["wire_bytes_per_peer"] / 1e6)
        yield f"{name}: all-reduce alone", f"{one['round_s']:.2f}", f"{one['cpu_s_per_peer']:.2f}", sent_mb
    ratio = over_hivemind()
    yield f"{ratio} The target of {_ROUND_BAR} is {verdict(ratio.median >= _ROUND_BAR)}."
    node_ns = ours["node_ns_per_parameter"]
    loop_ns = ours["loop_ns_per_parameter"]
    yield (
        f"In a separate run with guards, ledger and disk, a node takes {node_ns:.1f} ns of CPU time per parameter, "
        f"of which its event loop takes {loop_ns:.1f} (target {_LOOP_BAR_NS}: {verdict(loop_ns <= _LOOP_BAR_NS)})."
    )
    yield _source(_HEADLINE)


@table("The effect of chunk size", "Measured")
def floor() -> Rows:
    """Signatures and protocol work are paid per chunk, so the lead over hivemind is smaller with the small chunks of a
    small model. Here the engines take turns on the same vectors. Chunks have 262,144 values, except in the last two
    rows, which have 1,048,576 (as in the table above) and 2,097,152. `native loops` is Tapestry's arithmetic without
    any protocol.
    """
    run = read("floor.json")
    yield "engine", "seconds", "times hivemind"
    for engine, seconds in run["median_s"].items():
        yield engine, f"{seconds:.2f}", f"{run['times_hivemind'][engine]:.2f}"
    yield Source("floor.json")


@table("All-reduce at other sizes", "Measured")
def allreduce() -> Rows:
    """Compare rows only within one result file, because the files come from different commits and processors. The error
    is the relative root mean square against the exact mean. `tapestry-disk` adds outer momentum and writes votes,
    results and checkpoints to disk, and `tapestry-files` also keeps its vectors in files, which fit the page cache at
    this size. These runs have one fragment, so a node holds its state twice. Where a command below has no
    `--repetitions`, the engines were timed once, one after another.
    """
    times = "all-reduce, s", "vote and outer step, s", "whole round, s"
    yield "file (peers x MB)", "engine", *times, "error", "outer step, CPU s", "peak bytes a parameter"
    names = matching("allreduce/*.json")
    for stem, one in ((Path(name).stem, one) for name in names for one in read(name)["results"]):
        whole = (_spread(one, "commit_s"), _whole_s(one)) if one["commit_s"] else ("", "")
        peak = f"{one['peak_bytes_per_parameter']:.1f}" if "peak_bytes_per_parameter" in one else ""
        setup = stem, f"{one['engine']}, {one['codec']}"
        step = f"{one['commit_cpu_s_per_peer']:.2f}" if one["commit_s"] else ""
        yield *setup, _spread(one, "round_s"), *whole, f"{100 * one['rms_error']:.2f} %", step, peak
    yield from map(_source, names)


@table("Codecs", "Measured")
def codecs() -> Rows:
    """Each codec encodes and decodes Gaussian values in one thread. Speeds are in GB of float32 per CPU second. The
    error is that of a single encoding, which error feedback [mostly cancels during
    training](training.md#quantised-updates).
    """
    yield "codec", "bytes an element", "encode", "decode", "error"
    for one in read("quantise.json")["results"]:
        speeds = _spread(one, "quantise_gb_s"), _spread(one, "dequantise_gb_s")
        yield one["codec"], f"{one['bytes_per_element']:.2f}", *speeds, f"{100 * one['rms_error']:.2f} %"
    yield Source("quantise.json", "tapestry bench quantise")


def _rest(scenario: Any) -> str:
    return "" if scenario["rest_s"] else " --rest 0"


@table("Slow and distant links", "Measured")
def wan() -> Rows:
    """Real peers average in int8 over shaped links between network namespaces, using TCP BBR. The ideal is the transfer
    time that the links would allow if headers cost nothing, and the target for `even-100` is 90 % of it. By default the
    links are idle for 12 seconds before each round, as they are while peers train. `regions-flat` is compared with the
    ideal of `regions`.
    """
    yield "scenario", "links", "MB", "forming, s", "data, s", "of the ideal", "whole round, s"
    names = matching("wan/*.json")
    for one in (one for name in names for one in read(name)["scenarios"]):
        setup = f"`{one['name']}{_rest(one)}`", one["about"], one["mb"]
        share = f"{100 * one['efficiency']:.0f} %{', CPUs saturated' * one['saturated']}"
        whole_s = one["form_s"] + one["seconds"] + one["commit_s"]
        yield *setup, f"{one['form_s']:.2f}", _spread(one, "seconds"), share, f"{whole_s:.2f}"
    for name in names:
        scenarios = read(name)["scenarios"]
        options = " ".join(f"--scenario {one['name']}" for one in scenarios)
        yield Source(name, f"tapestry bench wan {options} --rounds {scenarios[0]['rounds']}{_rest(scenarios[0])}")


@table("Lossy links", "Measured")
def lossy() -> Rows:
    """Two real processes send for 20 seconds over a new lane, which is Tapestry's connection for bulk data. The link
    has 20 Mbit/s, a round trip of 150 ms and 1 % packet loss each way, and the target is 10 Mbit/s. Where the kernel
    refuses BBR, the lane uses CUBIC. The link test of `join` is shorter, so it can report less than the link carries.
    """
    ways = {"up": "from the PC", "down": "to the PC", "trial": "the link test of `join`"}
    yield "lane", "BBR", "Mbit/s, by seed"
    for row in read("home/lossy.json")["rows"]:
        yield ways[row["way"]], row["bbr"], ", ".join(f"{rate:.1f}" for rate in row["mbit_s"])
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
    for one in read("overlap.json")["results"]:
        steps = one["steps_per_round"]
        planned = one["planned_steps"]
        shares = [f"{100 * one[field]:.1f} %" for field in ("compute_share", "cpu_wait_share", "counted_share")]
        is_busy = one["compute_share"] >= _COMPUTE_BARS[one["name"]]
        judged = verdict(is_busy and steps <= _STEPS_BAR * planned and one["counted_share"] == 1)
        yield f"`{one['name']}`", *shares[:2], f"{steps:.1f} of {planned}", shares[2], judged
    yield Source("overlap.json", "tapestry bench overlap")
