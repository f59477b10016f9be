"""Writes the tables of README and docs from `benchmarks/results`: `python -m tests.tables`.

A page marks a table with `<!-- table: NAME -->` and `<!-- end -->`. NAME is a function of this file.
"""

import json
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import msgspec

from benchmarks.home.report import FIGURES, ROUGH_FIGURES, shown
from benchmarks.report import changes_percent, with_quartiles
from benchmarks.scaling import continued_report
from benchmarks.scaling import report as scaling_report
from benchmarks.scaling.setting import DEFAULTS, PUBLIC, with_0_9
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, Choices
from peers.terminal.figures import in_bytes
from swarm.charter.manifest import DECAY_SHARE
from tests.lab.adapter_memory import cases as adapter_cases
from tests.lab.gpu import predicted as speeds
from tests.lab.race.verdict import PATCHED
from tests.lab.sizes import tables as size_tables
from tests.lab.sizes.rows import FRAGMENTS, LENGTH, MODELS, ROWS

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks/results"
PAGES = (
    ROOT / "README.md",
    *(ROOT / f"docs/{name}.md" for name in ("performance", "reasons", "adapters", "clusters", "corpora")),
)
_LOSS_BAR_PERCENT = 1.5
_COMPUTE_BARS = {"1b-100mbit": 0.97, "7b-1gbit": 0.95}
_STEPS_BAR = 1.5
_ROUND_BAR, _LOOP_BAR_NS = 5, 3
_TRAIN_BAR = 0.97
_FORMS = {"bf16": "bf16", "nf4": "NF4"}
_HEADLINE = "allreduce/4x128.json"

Rows = Iterator[Sequence[object] | str]
"""The header, the rows, and at last the sentences below the table."""


def _read(name: str) -> Any:
    return json.loads((RESULTS / name).read_bytes())


def _origin(name: str, folder: str = "../benchmarks/results") -> str:
    document = _read(name)
    machine, how = document["machine"], "stored in" if "commit_note" in document else "run at"
    hardware = f"{machine['cpu'].replace('(R)', '')}, {machine['cores']} cores, load {machine['load_1m']:.1f}"
    return f"[{name}]({folder}/{name}), {how} `{document['commit']}`; {hardware}"


def _spread(one: Any, field: str) -> str:
    least, most = one["spread"]["data_s" if field == "seconds" else field]
    return f"{one[field]:.2f} ({least:.2f} to {most:.2f})"


def _verdict(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


def _whole_s(one: Any) -> str:
    return f"{one['round_s'] + one['commit_s']:.2f}"


def headline() -> Rows:
    ours, hivemind, gloo, *_ = _read(_HEADLINE)["results"]
    assert (ours["engine"], hivemind["engine"], gloo["engine"]) == ("tapestry", "hivemind", "gloo")
    yield "", "seconds", "CPU seconds a peer", "MB sent by a peer"
    cpu_s, sent_mb = ours["cpu_s_per_peer"] + ours["commit_cpu_s_per_peer"], round(ours["wire_bytes_per_peer"] / 1e6)
    yield "Tapestry, int8: whole round, with vote and outer step", _whole_s(ours), f"{cpu_s:.2f}", sent_mb
    for name, one in (("Tapestry, int8", ours), ("hivemind, int8", hivemind), ("gloo, float32, unencrypted", gloo)):
        sent_mb = round(one["wire_bytes_per_peer"] / 1e6)
        yield f"{name}: all-reduce alone", f"{one['round_s']:.2f}", f"{one['cpu_s_per_peer']:.2f}", sent_mb
    ratio = _times_hivemind(_HEADLINE)
    yield f"The whole round is {ratio:.2f} times as fast as hivemind's averaging."
    yield f"The bar is {_ROUND_BAR}: {_verdict(ratio >= _ROUND_BAR)}."
    node_ns, loop_ns = ours["node_ns_per_parameter"], ours["loop_ns_per_parameter"]
    yield f"With guards, ledger and disk, a node takes {node_ns:.1f} ns of CPU time for a parameter."
    yield f"Its event loop takes {loop_ns:.1f} of them. The bar is {_LOOP_BAR_NS}: {_verdict(loop_ns <= _LOOP_BAR_NS)}."
    yield f"Source: {_origin(_HEADLINE)}."


def _times_hivemind(name: str) -> float:
    ours, hivemind, *_ = _read(name)["results"]
    return hivemind["round_s"] / (ours["round_s"] + ours["commit_s"])


def floor() -> Rows:
    run = _read("floor.json")
    yield "engine", "seconds", "times hivemind"
    for engine, seconds in run["median_s"].items():
        yield engine, f"{seconds:.2f}", f"{run['times_hivemind'][engine]:.2f}"
    yield f"Source: {_origin('floor.json')}."


def allreduce() -> Rows:
    times = "all-reduce, s", "vote and outer step, s", "whole round, s"
    yield "peers x MB", "engine", *times, "error", "outer step, CPU s", "peak bytes a parameter"
    names = [f"allreduce/{path.name}" for path in sorted(RESULTS.glob("allreduce/*.json"))]
    for one in (one for name in names for one in _read(name)["results"]):
        whole = (_spread(one, "commit_s"), _whole_s(one)) if one["commit_s"] else ("", "")
        peak = f"{one['peak_bytes_per_parameter']:.1f}" if "peak_bytes_per_parameter" in one else ""
        setup = f"{one['peers']} x {one['mb']}", f"{one['engine']}, {one['codec']}"
        step = f"{one['commit_cpu_s_per_peer']:.2f}" if one["commit_s"] else ""
        yield *setup, _spread(one, "round_s"), *whole, f"{100 * one['rms_error']:.2f} %", step, peak
    yield from (f"- {_origin(name)}" for name in names)


def codecs() -> Rows:
    yield "codec", "bytes an element", "encode", "decode", "error"
    for one in _read("quantise.json")["results"]:
        speeds = _spread(one, "quantise_gb_s"), _spread(one, "dequantise_gb_s")
        yield one["codec"], f"{one['bytes_per_element']:.2f}", *speeds, f"{100 * one['rms_error']:.2f} %"
    yield f"Source: {_origin('quantise.json')}."


def codec_losses() -> Rows:
    yield "codec", "loss against float32", "least and greatest seed", "bar for every seed"
    for one in _read("curves.json")["results"]:
        if one["variant"]["codec"] != "float32":
            seeds, bar = one["difference_percent"], one["bar_percent"]
            judged = f"{bar} %: {_verdict(max(map(abs, seeds)) <= bar)}" if bar else ""
            ends = f"{min(seeds):+z.2f} to {max(seeds):+z.2f} %"
            yield one["variant"]["name"], f"{one['mean_difference_percent']:+z.2f} %", ends, judged
    yield f"Source: {_origin('curves.json')}."


def _loss(one: Any) -> tuple[str, ...]:
    change, spread = f"{one['change_percent']:+.2f} %", f"{one['spread_percent']:.2f} %"
    return f"{one['bits_per_byte']:.3f}", *((change, spread) if one["change_percent"] else ("baseline", ""))


def variant_losses() -> Rows:
    yield "variant", "bits per byte", "change", "spread", "bytes sent a parameter and round"
    for one in _read("curves.json")["variants"]:
        yield one["name"], *_loss(one), f"{one['bytes_per_parameter']:.2f}"


def overlap_losses() -> Rows:
    settings = {
        "waiting": ("wait", "rate 1, momentum 0.5"),
        "waiting, lr 1.4 alone": ("wait", "rate 1.4"),
        "beside, whole model": ("overlap", "rate 1.4"),
        "beside, 4 parts": ("overlap, 4 fragments", "rate 1.4"),
    }
    yield "trainers", "outer step", "bits per byte", "change", "spread", f"bar of {_LOSS_BAR_PERCENT} %"
    for one in _read("pacing.json")["variants"]:
        trainers, outer = settings[one["name"]]
        judged = "" if trainers == "wait" else _verdict(one["change_percent"] <= _LOSS_BAR_PERCENT)
        yield trainers, outer, *_loss(one), judged
    yield f"Source: {_origin('pacing.json')}."


def _scaling(name: str) -> scaling_report.Document:
    return msgspec.convert(_read(name), scaling_report.Document, str_keys=True)


def _worths(name: str, besides: str = "") -> Rows:
    """Rows and bars that are also in the document `besides` are left out."""
    document = _scaling(name)
    shown_already = (*_scaling(besides).results, *_scaling(besides).bars) if besides else ()
    yield scaling_report.HEADER
    yield from (scaling_report.cells(row) for row in document.results if row not in shown_already)
    yield from (
        f"- {bar.text}: {_verdict(bar.is_met)}, {bar.figure}" for bar in document.bars if bar not in shown_already
    )
    yield f"\n{scaling_report.setting_text(document)}"
    yield f"Source: `{document.command}`, {_origin(name)}."


def worths() -> Rows:
    return _worths("scaling.json")


def worths_rough() -> Rows:
    return _worths("rough/scaling.json", besides="scaling.json")


def worths_short() -> Rows:
    return _worths("short/scaling.json")


def worths_large() -> Rows:
    return _worths("long-large/scaling.json")


def _baselines(name: str) -> Rows:
    yield scaling_report.BASELINE_HEADER
    yield from map(scaling_report.baseline_cells, _scaling(name).baselines)
    yield f"Source: {_origin(name)}."


def worth_baselines() -> Rows:
    return _baselines("scaling.json")


def worth_baselines_large() -> Rows:
    return _baselines("long-large/scaling.json")


def outer_steps_scratch() -> Rows:
    name = "outer/scratch.json"
    yield "outer step", "peers", "steps between syncs", "outer steps", "bits per byte", "updates that guards left out"
    for one in _read(name)["results"]:
        shape = one["peers"], one["inner_steps"], one["outer_steps"]
        guards = f"{one['updates_left_out']:,} in {one['guarded_means']:,} means" if one["guarded_means"] else ""
        yield one["name"], *shape, f"{one['losses'][0]:.3f}", guards
    yield f"Source: {_origin(name)}."


def _outer_steps_of_open_model(name: str) -> Rows:
    document = _read(name)
    yield "outer step", "charter's inner rate", "new text", "old text"
    for one in document["results"]:
        old, _, new = changes_percent(one["losses"], document["before"])
        yield one["name"], f"{one['rate']:g}", f"{new:+.1f} %", f"{old:+.1f} %"
    yield f"Source: {_origin(name)}."


def outer_steps_adopted() -> Rows:
    return _outer_steps_of_open_model("outer/adopted.json")


def outer_steps_adapter() -> Rows:
    return _outer_steps_of_open_model("outer/adapter.json")


def worth_headline() -> Rows:
    document = _scaling("scaling.json")
    worths = {(row.name, row.peers): scaling_report.worth_text(row) for row in document.results}
    yield "peers", "steps between syncs", "worth", "with the recipe of 0.9"
    for row in document.results:
        if row.name in (DEFAULTS, PUBLIC):
            steps = f"{row.inner_steps}" + ", as for 1 B at 20 Mbit/s" * (row.name == PUBLIC)
            yield row.peers, steps, worths[row.name, row.peers], worths[with_0_9(row.name), row.peers]
    how = f"Simulated with {document.parameters:,} parameters and {document.seeds_text}"
    yield f"{how}. Source: {_origin('scaling.json', 'benchmarks/results')}."


def compute_share() -> Rows:
    yield "run", "time computing", "waiting for a CPU", "inner steps a round", "parts counted", "bars"
    for one in _read("overlap.json")["results"]:
        steps, planned = one["steps_per_round"], one["planned_steps"]
        shares = [f"{100 * one[field]:.1f} %" for field in ("compute_share", "cpu_wait_share", "counted_share")]
        is_busy = one["compute_share"] >= _COMPUTE_BARS[one["name"]]
        judged = _verdict(is_busy and steps <= _STEPS_BAR * planned and one["counted_share"] == 1)
        yield f"`{one['name']}`", *shares[:2], f"{steps:.1f} of {planned}", shares[2], judged
    yield f"Source: {_origin('overlap.json')}."


def continued() -> Rows:
    name = "continued/smollm2-135m.json"
    document = _read(name)
    texts = {"german": "German fortunes", "english": "English fortunes", "english_manual": "Python's manual"}
    yield "loss, nats a token", "original", "export", "change"
    for key, text in texts.items():
        losses = (f"{document[when]['loss'][key]:.3f}" for when in ("before", "after"))
        yield text, *losses, f"{document['change_percent'][key]:+.1f} %"
    yield f"Source: {_origin(name)}."


def continued_worths() -> Rows:
    name = "continued/scaling.json"
    document = msgspec.convert(_read(name), continued_report.Document)
    yield continued_report.HEADER
    yield from continued_report.rows(document, document.results + document.baselines)
    yield continued_report.setting_text(document)
    yield f"Source: `{document.command}`, {_origin(name)}."


def lossy() -> Rows:
    ways = {"up": "from the PC", "down": "to the PC", "trial": "the link test of `join`"}
    yield "lane", "BBR", "Mbit/s, by seed"
    for row in _read("home/lossy.json")["rows"]:
        yield ways[row["way"]], row["bbr"], ", ".join(f"{rate:.1f}" for rate in row["mbit_s"])
    yield f"Source: {_origin('home/lossy.json')}."


def straggler() -> Rows:
    yield "slow PC", "Mbit/s up, down", "rounds in two hours", "longest pause", "the others' tokens"
    for row in (rows := _read("home/straggler.json")["rows"]):
        share = row["others_tokens_per_s"] / rows[0]["others_tokens_per_s"]
        link, pause = f"{row['up_mbit']:g}, {row['down_mbit']:g}", f"{row['longest_pause_s'] / 60:.1f} min"
        yield row["slow_pc"], link, row["rounds"], pause, f"{100 * share:.1f} %"
    yield f"Source: {_origin('home/straggler.json')}."


def wan() -> Rows:
    yield "scenario", "links", "MB", "forming, s", "data, s", "of the ideal", "whole round, s"
    names = [f"wan/{path.name}" for path in sorted(RESULTS.glob("wan/*.json"))]
    for one in (one for name in names for one in _read(name)["scenarios"]):
        setup = f"`{one['name']}{' --rest 0' * (one.get('rest_s') == 0)}`", one["about"], one["mb"]
        share = f"{100 * one['efficiency']:.0f} %{', CPUs saturated' * one['saturated']}"
        whole_s = one["form_s"] + one["seconds"] + one["commit_s"]
        yield *setup, f"{one['form_s']:.2f}", _spread(one, "seconds"), share, f"{whole_s:.2f}"
    yield from (f"- {_origin(name)}" for name in names)


def rough_home() -> Rows:
    return home("home/rough", ROUGH_FIGURES)


def home(folder: str = "home", figures: dict[str, Any] = FIGURES) -> Rows:
    names = [f"{folder}/{path.parent.name}/home.json" for path in sorted(RESULTS.glob(f"{folder}/*/home.json"))]
    if not names:
        raise FileNotFoundError
    runs = [_read(name) for name in names]
    plots = (f"[{Path(name).parent.name}](../benchmarks/results/{Path(name).with_suffix('.png')})" for name in names)
    yield "figure", "bar", *plots
    yield "simulated hours", "", *(f"{24 * one['setup']['days']:.1f}" for one in runs)
    for field, (title, _) in figures.items():
        if all(field not in one for one in runs):
            continue
        bars = [next((bar for bar in one["bars"] if bar["name"] == field), {}) for one in runs]
        marks = [{True: "", False: ", **missed**", None: ", not judged"}[bar.get("met", True)] for bar in bars]
        cells = (shown(field, one.get(field)) + mark for one, mark in zip(runs, marks, strict=True))
        yield title, shown(field, bars[-1]["limit"]) if bars[-1] else "", *(cell.removeprefix("-, ") for cell in cells)
    yield from (f"- {_origin(name)}" for name in names)


def decay() -> Rows:
    found = (f"home/{path.name}" for path in RESULTS.glob("home/decay-*.json"))
    names = sorted(found, key=lambda name: _read(name)["setup"]["peers"])
    yield "PCs", "simulated hours", "planned tokens", "the decay begins", "and ends", "bar"
    for run in map(_read, names):
        setup, (bar,) = run["setup"], (bar for bar in run["bars"] if bar["name"] == "decay_day")
        days = (shown("decay_day", run["decay_day"] / share) for share in (1, 1 - DECAY_SHARE))
        tokens = f"{run['planned_tokens'] / 1e9:,.0f} B"
        yield setup["peers"], f"{24 * setup['days']:.1f}", tokens, *days, _verdict(bar["met"])
    yield from (f"- {_origin(name)}" for name in names)


def thousand() -> Rows:
    name = "home/thousand.json"
    run = _read(name)
    bars = {bar["name"]: bar for bar in run["bars"]}
    yield f"{run['setup']['peers']:,} PCs and {run['setup']['servers']} servers", "value", "bar"
    for field in ("full_rounds", "counted_share", "leader_bytes_per_round", "forks", "errors"):
        limit = bars[field]["limit"]
        stated = str(round(limit)) if field == "errors" else shown(field, limit)
        yield FIGURES[field][0], shown(field, run[field]), f"{stated}: {'met' if bars[field]['met'] else '**missed**'}"
    for field in ("on_time_share", "busiest_bytes_per_round", "peak_owner_share", "server_bytes_per_day"):
        yield FIGURES[field][0], shown(field, run[field]), ""
    yield f"Source: {_origin(name)}. The simulation took {run['cpu_s'] / 60:.0f} CPU minutes."


def disk() -> Rows:
    name = "home/disk.json"
    yield "PC", "in 24 hours", "measured", "`join` states", "`bench home` simulates"
    for kind, pc in _read(name)["pcs"].items():
        for field, told in (("growth_bytes", "growth"), ("written_bytes", "writes"), ("traffic_bytes", "traffic")):
            simulated = in_bytes(pc["simulated"][field]) if field in pc["simulated_over_measured"] else "-"
            sizes = (in_bytes(pc[source][field]) for source in ("measured", "stated"))
            yield kind.replace("_nat", " NAT"), told, *sizes, simulated
    yield f"- {_origin(name)}"


def friends() -> Rows:
    name = "home/friends.json"
    run = _read(name)
    loss, waits = run["unseen_loss"], [start["first_counted_s"] for start in run["starts"]]
    yield "rounds", "forks", "exported round", "loss on unseen text", "from a start to a counted update"
    rounds = (str(run[field]) for field in ("rounds_with_updates", "forks", "exported_round"))
    yield *rounds, f"{loss['before']:.2f} to {loss['after']:.2f}", f"{min(waits)} to {max(waits)} s"
    yield f"- {_origin(name)}"


def _race_rows() -> Iterator[tuple[object, ...]]:
    yield "uplink", "", "seconds to the target loss", "final bits per byte", "time computing", "MB sent by a peer"
    for link in _read("race.json")["links"]:
        for one in link["contestants"]:
            seconds = "never" if one["seconds_to_target"] is None else f"{one['seconds_to_target']:.0f}"
            figures = f"{one['bits_per_byte']:.3f}", f"{100 * one['compute_share']:.1f} %"
            sent_mb = f"{one['sent_bytes_per_peer'] / 1e6:.1f}"
            yield f"{link['link_mbit']} Mbit/s", one["name"], seconds, *figures, sent_mb


def race_headline() -> Rows:
    yield from (row for row in _race_rows() if row[1] != PATCHED)
    yield f"Source: {_origin('race.json', 'benchmarks/results')}."


def race() -> Rows:
    links = _read("race.json")["links"]
    yield from _race_rows()
    for link in links:
        target = f"the target is {link['target_bits_per_byte']:.3f} bits per byte"
        yield f"- At {link['link_mbit']} Mbit/s {target}. The bar is {_verdict(link['is_sooner'])}."
    overruns = max(one["overrun_share"] for link in links for one in link["contestants"])
    yield f"- At most {100 * overruns:.1f} % of a contestant's steps took longer than the pace."
    yield f"- {_origin('race.json')}"


def race_search() -> Rows:
    setting = "averages", "steps an epoch", "codec", "rate", "momentum"
    yield "uplink", *setting, "final bits per byte", "time computing", "groups of all four"
    tried = _read("race.json")["tried"]
    for row in sorted(tried, key=lambda row: (row["setting"]["link_mbit"], row["bits_per_byte"])):
        one = row["setting"]
        marks = {f"PowerSGD of rank {one['rank']}": one["rank"], "delayed": one["delays"], "patched": one["patched"]}
        averages = ", ".join([one["averages"], *(mark for mark, holds in marks.items() if holds)])
        setting = averages, *(one[key] for key in ("epoch_steps", "codec", "inner_lr", "muon_momentum"))
        figures = f"{row['bits_per_byte']:.3f}", f"{100 * row['compute_share']:.0f} %"
        yield f"{one['link_mbit']} Mbit/s", *setting, *figures, f"{row['with_all_peers']} of {row['exchanges']}"
    commits = ", ".join(f"`{commit}`" for commit in dict.fromkeys(row["commit"] for row in tried))
    yield f"Source: [race-search.json](../benchmarks/results/race-search.json), run at {commits}."


def steering() -> Rows:
    name = "home/steering.json"
    run = _read(name)
    loss, back = run["unseen_loss"], run["rollback"]["round"]
    yield "step", "round", "loss on unseen text"
    yield "the rate begins to rise", run["fault_from_round"], ""
    yield (
        "the alarm names this base; the founder exports a little later",
        run["jump"]["round"],
        f"{loss['damaged']:.2f}",
    )
    yield "the rollback restores", back, f"{loss['restored']:.2f}"
    yield "the run finishes", run["last_round"], f"{loss['final']:.2f}"
    yield f"{sum(run['bars'].values())} of {len(run['bars'])} checks hold. Source: {_origin(name)}."


def rollback() -> Rows:
    name = "home/rollback.json"
    run = _read(name)
    yield "minutes until the rollback is on record", "the first PC counts again", "half of them", "all"
    yield run["record_min"], run["first_min"], run["half_min"], run["all_min"]
    yield f"{run['back']} of {run['peers']} PCs came back. Source: {_origin(name)}."


def age() -> Rows:
    cases = {"newcomer": "newcomer", "restart": "restart", "server": "start of an auxiliary peer"}
    cases |= {"visitor": "visitor", "visitor_again": "visitor, again"}
    runs = {"short seats": "home/age.json", "signed joins": "home/age-joins.json"}
    yield "records with", "", "seconds", "CPU seconds", "MB of memory", "MB received", "CPU seconds for 1,000 rounds"
    notes = ["- Each cell has the figure for the short chain, and then for the long one."]
    for kind, name in runs.items():
        run = _read(name)
        for case, told in cases.items():
            short, long = run["short"][case], run["long"][case]
            units = (("seconds", 1, 1), ("cpu_s", 1, 1), ("peak_bytes", 1e6, 0), ("received_bytes", 1e6, 0))
            cells = (
                f"{short[of] / unit:.{n}f} / {long[of] / unit:.{n}f}" if of in long else "" for of, unit, n in units
            )
            rate = 1000 * (long["cpu_s"] - short["cpu_s"]) / (run["long"]["rounds"] - run["short"]["rounds"])
            yield kind, told, *cells, f"{rate:.2f}"
        size = f"{run['long']['rounds']:,} records of {run['record_bytes'] / 1000:.0f} kB"
        notes.append(f"- With {kind}: {size}; the bars are {_verdict(run['is_met'])}. {_origin(name)}")
    yield from notes


def faults() -> Rows:
    names = [
        f"faults/{name}.json"
        for name in ("schedules", "clocked", "anyrules", "upgraded", "threads", "sigkills", "simulate")
    ]
    *schedules, kills, scale = map(_read, names)
    yield "NAME", "kind", "size", "outcome"
    for suite, played in zip(("chaos", "clocked", "anyrules", "upgraded", "threads"), schedules, strict=True):
        yield (
            f"`{suite}`",
            "simulated",
            f"{played['seeds']:,} random fault schedules, {played['rounds']:,} rounds",
            f"{len(played['failed'])} failed; recovery took {played['recovery_s']['middle']:.1f} virtual s, "
            f"at worst {played['recovery_s']['most']:.0f}",
        )
    yield (
        "`sigkills`",
        "measured",
        f"{kills['kills']} kills of real processes, {kills['rounds']:,} rounds",
        f"{kills['failed'] or 'no round with two results'}; a killed peer was back after "
        f"{kills['median_return_s']:.0f} s, at worst {kills['longest_return_s']:.0f}",
    )
    yield (
        "`simulate`",
        "simulated",
        f"{scale['peers']:,} peers under churn, {scale['rounds']} rounds",
        f"{'**failed**; ' * scale['failed']}{scale['counted_percent']:.1f} % of the updates counted; the leader sent "
        f"{scale['over_rounds']['MB sent by the leader']['middle']:,.0f} MB a round",
    )
    yield from (f"- {_origin(name)}" for name in names)


def consortium() -> Rows:
    name = "adapters/consortium.json"
    made = _read(name)
    peers, training = made["run"]["peers"], made["recipe"]["training"]
    tokens = sum(peer["tokens"] for peer in peers.values())
    steps = made["run"]["rounds"] * training["inner_steps"]
    ours = {"tokens": tokens, "steps": steps, "batch": f"{len(peers)} x {training['batch_size']}"}
    yield "training", "tokens", "steps", "sequences a step", *peers, "all answers"
    for kind, one in sorted(made["models"].items(), key=lambda item: -item[1]["loss"]["all"]):
        one = one | ours if kind == "shared" else one
        sizes = (f"{one.get('tokens', 0):,}", one.get("steps", 0), one.get("batch", ""))
        yield kind, *sizes, *(f"{one['loss'][member]:.3f}" for member in (*peers, "all"))
    yield (
        f"Pooled text lowers the loss by {made['pooled_fall']:.1%}, and the shared adapter reaches "
        f"{made['share_of_pooled_fall']:.1%} of that fall. Source: {_origin(name)}.\n"
    )
    yield from (f"- {bar[0].upper()}{bar[1:]}: {_verdict(is_met)}." for bar, is_met in made["bars"].items())


def lengths() -> Rows:
    name = "faults/lengths.json"
    made = _read(name)["models"][0]
    yield (
        "phase",
        "rounds",
        "failed attempts",
        "refused",
        "scaled down",
        "longest mean / limit",
        "a fault is refused from",
    )
    for one in made["phases"]:
        counts = (one["rounds"], one["failed_attempts"], one["refused"], f"{one['scaled']} of {one['means']}")
        yield one["name"], *counts, f"{one['longest']:.2f}", f"x {one['refused_from']}"
    yield f"{made['parameters'] / 1e6:.1f} M parameters, {made['steps']:,} inner steps. Source: {_origin(name)}."


def audit_power() -> Rows:
    yield "model", "parameters", "sequences in the updates", "t", "t of a copy"
    for row in _read(name := "faults/audit-power.json")["rows"]:
        lists = ("; ".join(f"{each:,}" for each in row[field]) for field in ("sequences", "t"))
        yield row["model"], f"{row['parameters'] / 1e6:.1f} M", *lists, row["t_of_a_copy"]
    yield f"Source: {_origin(name)}."


def audit_costs() -> Rows:
    run = _read(name := "faults/audits.json")
    first = run["first_two_audits_s"] / run["trainers_s"]
    yield "rounds", "audits", "trainers checked", "bytes", "time", "time with the first two audits"
    shares = (f"{100 * share:.1f} %" for share in (run["bytes_share"], run["time_share"], run["time_share"] + first))
    yield run["rounds"], len(run["t"]), run["checked_on_the_page"], *shares
    yield f"Source: {_origin(name)}."


def agreements() -> Rows:
    models = _read(name := "faults/lengths.json")["models"]
    yield "mean", *(f"{one['parameters'] / 1e6:.1f} M: {what}" for one in models for what in ("agreement", "refused"))
    for fault in models[0]["faults"]:
        cells = "{range[0]:.2f} to {range[1]:.2f}", "{refused:,} of {means:,}"
        yield fault, *(cell.format_map(one["faults"][fault]) for one in models for cell in cells)
    yield f"Source: {_origin(name)}."


def train() -> Rows:
    made = _read("train.json")
    ours, bare = made["results"]
    yield "time", "built-in trainer, tokens/s", "bare loop, tokens/s", "share", f"bar: {_TRAIN_BAR:.0%}"
    for name, pace, of in (("wall", "tokens_per_s", ""), ("CPU", "tokens_per_cpu_s", "_by_cpu")):
        verdict = _verdict(made[f"share_of_plain{of}"] >= _TRAIN_BAR)
        yield name, f"{ours[pace]:,.0f}", f"{bare[pace]:,.0f}", with_quartiles(made[f"shares{of}"]), verdict
    yield "The trainer's time: " + ", ".join(f"{name} {share:.1%}" for name, share in made["time"].items()) + "."
    sizes = f"{made['parameters'] / 1e6:.1f} M parameters, {made['pairs']} pairs of {made['steps']} steps"
    yield f"{sizes}. Source: {_origin('train.json')}."


def machines() -> Rows:
    return size_tables.machines()


def servers() -> Rows:
    return size_tables.servers()


def rung_sizes() -> Rows:
    name = "rungs/sizes.json"
    yield from size_tables.tracked_rungs(_read(name)["rows"])
    yield f"Source of the tracked columns: {_origin(name)}."


def sizes() -> Rows:
    name = "sizes.json"
    yield "parameters", "like", "GPU memory", "by the tracker", "memory", "disk", "wire time of all fragments"
    for row, tracked in zip(ROWS, _read(name)["rows"], strict=True):
        needs, cards = row.needs, f"{row.devices} x " * (row.devices > 1)
        gpus = (f"{cards}{n / 1e9:.1f} GB" for n in (needs.accelerator_bytes, tracked["tracked_bytes"] + DRIVER_BYTES))
        others = (f"{n / 1e9:.0f} GB" for n in (needs.memory_bytes, needs.disk_bytes))
        yield f"{row.parameters / 1e9:.1f} billion", row.like, *gpus, *others, f"{FRAGMENTS * needs.round_s(1e8):.0f} s"
    yield f"Source of the tracker's column: {_origin(name)}."


def factors() -> Rows:
    name = "adapters/factors.json"
    made = _read(name)
    before, rows = made["before"], made["results"]
    best = min(mean(row["losses"]) for row in rows if row["is_pooled"])
    yield "training", "held-out loss, by seed", "share of the best pooled fall", "error of the mean of factors"
    for row in rows:
        losses, error = ", ".join(f"{loss:.3f}" for loss in row["losses"]), mean(row["errors"])
        share = (before - mean(row["losses"])) / (before - best)
        yield row["name"], losses, f"{share:.0%}", f"{error:.1%}" if error > 1e-4 else "none"
    sizes = (
        f"rank {made['rank']}, rate {made['rate']:g}, {made['steps']} steps of {made['batch']} conversations a member"
    )
    yield f"Nats an answer token; {before:.3f} before. Simulated with {sizes}. Source: {_origin(name)}."


def cuda_speeds() -> Rows:
    document = _read(name := "rungs/cuda.json")
    speeds, bars, shares = document["speeds"], document["bars"], ("of_peak", "of_peak_with_cache")

    def among(rows: Any, like: Any) -> list[Any]:
        return [one for one in rows if (one["run"], one["card"]) == (like["run"], like["card"])]

    def of_peak(one: Any) -> str:
        return " to ".join(f"{100 * one[share]:.1f}" for share in shares) + " %"

    yield "run", "card", "chosen rung", "micro-batch", "GB", "tokens/s", "of the peak", "behind the fastest rung"
    for one in (chosen := [one for one in speeds if one["is_chosen"]]):
        behind = max(1 - one[share] / other[share] for other in among(speeds, one) for share in shares)
        passes = f"{one['micro_batch']}{', checkpointed' * one['is_checkpointed']}"
        figures = f"{one['peak_bytes'] / 1e9:.1f}", f"{round(one['tokens_per_s'], -2):,}", of_peak(one)
        verdict = f"{100 * behind:.1f} %: {_verdict(behind <= bars['slower'])}"
        yield one["run"], one["card"], one["rung"], passes, *figures, verdict
    for before in (baseline := _read("rungs/cuda-baseline.json"))["speeds"]:
        (one,), bar = among(chosen, before), bars["of_peak"][before["run"]]
        parts = (f"{part} {100 * each / sum(one['seconds'].values()):.0f} %" for part, each in one["seconds"].items())
        yield (
            f"- The {one['run']} run's bar of {100 * bar:.0f} % on an {one['card']} is "
            f"{_verdict(one['of_peak'] >= bar)}. The baseline reaches {of_peak(before)}. "
            f"The step's time: {', '.join(parts)}."
        )
    sizes = (f"{of_peak(one)} with {one['micro_batch']}" for one in document["micro_batches"])
    yield f"- The default run on that card, by sequences in a micro-batch: {'; '.join(sizes)}."
    yield f"- The baseline is `{baseline['commit']}`, which compiles one graph with an unfused loss."
    yield f"- Source: {_origin(name)}."


def rung_speeds() -> Rows:
    yield "model", "rung", "operations a step", "GB over PCIe", "predicted seconds", "predicted tokens/s"
    for row in (MODELS[name] for name in ("Llama-3.2-1B", "Llama-3.2-3B", "Llama-2-7B")):
        for rung, step in (
            ("float32 or lean", speeds.resident(row, computes_twice=False)),
            ("the same with activation checkpointing", speeds.resident(row, computes_twice=True)),
            ("streamed", speeds.streamed(row)),
        ):
            work = f"{step.operations / 1e15:.2f} x 10¹⁵", f"{step.copied_bytes / 1e9:.0f}", f"{step.seconds:.0f}"
            yield row.like, rung, *work, f"{round(speeds.SEQUENCES * LENGTH / step.seconds, -1):,.0f}"
    tflops, gb_s = speeds.OPERATIONS_PER_S / 1e12, speeds.COPIED_BYTES_PER_S / 1e9
    yield f"The card is assumed to compute {tflops:.0f} TFLOP/s, and to copy {gb_s:.0f} GB/s."
    yield f"A step has {speeds.SEQUENCES} sequences of {LENGTH:,} tokens, and a passage has {speeds.IN_A_PASSAGE}."


def adapter_cards() -> Rows:
    yield "card", *(row.like for row in adapter_cases.HELD)
    for size_gb in (8, 12, 16, 24, 48):
        card = Choices(on_accelerator=True, device_bytes=size_gb * 10**9)
        found = (needs_of(adapter_cases.Case(row, "bf16").charter, card) for row in adapter_cases.HELD)
        forms = (_FORMS[str(each.frozen)] if each.accelerator_bytes <= card.device_bytes else "no" for each in found)
        yield f"{size_gb} GB", *forms


def adapter_tracked() -> Rows:
    name = "adapters/memory.json"
    yield (
        "frozen weights",
        "products",
        "GPU memory by the tracker",
        "predicted",
        "memory, predicted",
        "bar: 12 and 16 GB",
    )
    for case, found in zip(adapter_cases.TRACKED, _read(name)["tracked"], strict=True):
        needs, gpu_bytes = case.needs(), found["tracked_bytes"] + DRIVER_BYTES
        is_met = gpu_bytes <= adapter_cases.GPU_BAR_BYTES and needs.memory_bytes <= adapter_cases.MEMORY_BAR_BYTES
        sizes = (f"{n / 1e9:.1f} GB" for n in (gpu_bytes, needs.accelerator_bytes, needs.memory_bytes))
        yield _FORMS[case.form], case.precision, *sizes, _verdict(is_met) if case.form == "nf4" else "for larger cards"


def adapter_peaks() -> Rows:
    name = "adapters/memory.json"
    document, rows = _read(name), {row.like: row for row in adapter_cases.MEASURED}
    yield "like", "process", "until loaded", "peak", "predicted", "file-backed besides"
    for founder in document["founder"]:
        like, peak = founder["like"], founder["peak"]
        yield like, "`found --lora`", "", f"{peak['own_bytes'] / 1e9:.2f} GB", "", f"{peak['file_bytes'] / 1e9:.2f} GB"
        for found in (each for each in document["trainer"] if each["like"] == like):
            needs = adapter_cases.Case(rows[like], found["form"], found["precision"]).needs(on_accelerator=False)
            sizes = (
                found["loading"]["own_bytes"],
                found["step"]["own_bytes"],
                needs.trainer_bytes,
                found["step"]["file_bytes"],
            )
            yield like, f"trainer, {_FORMS[found['form']]}", *(f"{n / 1e9:.2f} GB" for n in sizes)
    yield f"Source of both tables: {_origin(name)}."


def page() -> Rows:
    document = _read("page.json")
    cpu_s, rounds = document["cpu_s"], document["rounds"]
    yield f"{rounds:,} rounds of {document['seats']:,} peers, {document['peers']:,} names", "CPU seconds"
    yield "a start with kept sums", f"{cpu_s['start']:.2f}"
    yield "a refresh with a new round", f"{cpu_s['new_round']:.2f}"
    yield "a refresh without one", f"{cpu_s['no_new_round']:.2f}"
    yield "reading one record", f"{cpu_s['one_record']:.3f}"
    yield "the first reading of all records, predicted from that", f"{rounds * cpu_s['one_record']:.0f}"
    yield f"The sums take {document['sums_bytes'] / 1e6:.1f} MB. Source: {_origin('page.json')}."


def conversations() -> Rows:
    document = _read(name := "adapters/conversations.json")
    yield "sequence length", "padding", "padding with one conversation a sequence", "targets"
    for row in document["rows"]:
        shares = (row[f"{each}_share"] for each in ("padding", "unpacked_padding", "target"))
        yield f"{row['length']:,}", *(f"{100 * share:.1f} %" for share in shares)
    packed, index = document["packing"], document["index"]
    yield (
        f"Packing these {packed['conversations']:,} conversations of {packed['tokens']:,} tokens takes "
        f"{packed['cpu_s']:.1f} CPU seconds."
    )
    yield (
        f"A trainer's index of {index['conversations']:,} such conversations keeps {index['kept_bytes'] / 1e6:.0f} MB. "
        f"Making it takes {index['peak_bytes'] / 1e6:.0f} MB and {index['cpu_s']:.1f} CPU seconds."
    )
    yield f"Source: {_origin(name)}."


def merge_memory() -> Rows:
    yield "layers", "parameters", "weights in bf16", "peak memory"
    for each in _read("adapters/merging.json")["peaks"]:
        sizes = (in_bytes(2 * each["parameters"]), in_bytes(each["peak_bytes"]))
        yield each["layers"], f"{each['parameters'] / 1e9:.1f} B", *sizes


def small_card() -> Rows:
    found = _read(name := "rungs/simulated-device.json")
    yield "weights in bf16", "memory of the card", "rung", "training loss in each round"
    sizes = (in_bytes(found[key]) for key in ("weights_bytes", "card_bytes"))
    yield *sizes, found["rung"], ", ".join(f"{loss:.2f}" for loss in found["losses"])
    yield f"Source: {_origin(name)}."


def founding_memory() -> Rows:
    found = _read(name := "rungs/founding.json")
    yield "command", "peak memory", "CPU time"
    for each in found["rows"]:
        yield f"`{each['command']}`", in_bytes(each["peak_bytes"]), f"{each['cpu_s']} s"
    whole, largest = (in_bytes(4 * found[key]) for key in ("parameters", "largest_tensor_elements"))
    yield f"In float32 the model has {whole}, and its largest tensor {largest}. Source: {_origin(name)}."


def merge_rounding() -> Rows:
    found = _read("adapters/merging.json")["rounding"]
    yield "steps", "frozen model", "with the adapter", "merged to bf16", "share of the fall that is lost"
    for each in found["points"]:
        losses = (found["frozen"], each["adapter"], each["merged"])
        lost = (each["merged"] - each["adapter"]) / (found["frozen"] - each["adapter"])
        yield each["steps"], *(f"{loss:.4f}" for loss in losses), f"{100 * lost:.1f} %"
    yield f"Nats for each of {found['targets']} held-out answer tokens. Source: {_origin('adapters/merging.json')}."


def rung_quality() -> Rows:
    document = _read(name := "rungs/quality.json")
    yield "case", "steps x tokens", "rung", "held-out loss", "share of float32's fall", "after the first round", "bar"
    for case in document["cases"]:
        plain, *others = case["rows"]
        size = f"{case['steps']} x {case['step_tokens']:,}"
        yield case["name"], size, plain["rung"], f"{case['before']:.3f} to {plain['loss']:.3f}", "", "", ""
        for row in others:
            shares = (f"{100 * row[field]:.1f} %" for field in ("share", "share_after_first_round"))
            yield "", "", row["rung"], f"{row['loss']:.3f}", *shares, _verdict(row["share"] >= document["bar"])
    idle = [row["largest_update"] for case in document["cases"] for row in case["rows"] if "largest_update" in row]
    no_steps, zero_rate = (max(each[field] for each in idle) for field in ("no_steps", "zero_rate"))
    yield f"An update's largest element is {no_steps:g} after no step, and {zero_rate:g} at a rate of zero."
    yield f"Source: {_origin(name)}."


def privacy() -> Rows:
    document = _read(name := "adapters/privacy.json")
    before, plain, *_ = rows = document["rows"]
    yield "", "noise", "epsilon spent", "by dp-accounting: RDP, PLD", "held-out loss", "share of the plain fall"
    for row in rows:
        terms = "", "", ""
        if "spent" in row:
            most = max(row["spent"], key=lambda each: each["epsilon"])
            theirs = f"{most['dp_accounting_rdp']:.2f}, {most['dp_accounting_pld']:.2f}"
            terms = row["noise_multiplier"], f"{most['epsilon']:.2f}", theirs
        share = (before["loss"] - row["loss"]) / (before["loss"] - plain["loss"])
        yield row["name"], *terms, f"{row['loss']:.3f}", f"{100 * share:.0f} %"
    records = ", ".join(f"{count:,}" for count in document["records"].values())
    errors = [error for row in rows for error in row.get("errors_of_secure_means", ())]
    yield (
        f"The unit is a {document['unit']}, and the members have {records} of them. Delta is {document['delta']:g}. "
        f"Each member makes {document['steps']} steps in {document['rounds']} rounds, with a batch of "
        f"{document['batch_size']} and a rate of {document['inner_lr']:g}."
    )
    yield f"The loss is in nats for each token of {document['held_out']} held-out answers."
    yield "Epsilon is the highest of the three members'."
    yield f"Secure means lie {100 * min(errors):.1f} to {100 * max(errors):.1f} % from the true ones."
    yield f"Source: {_origin(name)}."


def billion() -> Rows:
    document = _read(name := "rungs/billion.json")
    yield "command", "peak memory", "predicted", "bar", "in files", "written to disk", "CPU seconds"
    for command, used in document["commands"].items():
        planned = "", "", ""
        if "bar_bytes" in used:
            bar = f"{used['bar_bytes'] / 1e9:g} GB: {_verdict(used['peak_bytes'] <= used['bar_bytes'])}"
            in_files = ", ".join(vector for vector, medium in used["placement"].items() if medium == "files")
            planned = f"{used['predicted_bytes'] / 1e9:.2f} GB", bar, in_files or "nothing"
        peak, written = f"{used['peak_bytes'] / 1e9:.2f} GB", f"{used['written_bytes'] / 1e9:.1f} GB"
        yield f"`{command}`", peak, *planned, written, f"{used['cpu_s']:.0f}"
    yield (
        f"The model has {document['parameters']:,} parameters, and travels as {document['codec']} in "
        f"{document['fragments']} fragments. The trainer took the {document['rung']} rung."
    )
    stages = "; ".join(f"{stage} {seconds:.0f}" for stage, seconds in document["seconds"].items())
    yield f"Seconds of the stages: {stages}."
    yield f"Source: {_origin(name)}."


def clusters() -> Rows:
    names = [f"cluster/{name}.json" for name in ("quality", "requeue", "fragments", "kills", "titan")]
    quality, requeue, fragments, kills, titan = map(_read, names)
    ours, cases, seats = quality["clusters"], titan["cases"].values(), requeue["seat_and_voters_without_a_job"]
    yield "", "wanted", "measured"
    yield "rounds with one digest", 20, ours["rounds_with_one_digest"]
    yield "loss against four built-in trainers, one run", "+1 % at most", f"{100 * (quality['loss_ratio'] - 1):+.1f} %"
    yield "folder traffic a round, bytes a parameter", "10 at most", f"{ours['folder_bytes_per_parameter']:.1f}"
    yield "rounds between two jobs in which the gateway has a seat", len(seats), sum(seated for seated, _ in seats)
    yield "rounds until a new job counts", "2 at most", max(requeue["rounds_until_counted"])
    yield "chunks of contiguous updates that guards accept", fragments["chunks_given"], fragments["chunks_counted"]
    yield f"sequences that {len(titan['restarts']['jobs'])} torchtitan jobs repeat", 0, titan["restarts"]["repeated"]
    wrong = kills["torn_updates"] + kills["steps_counted_twice"]
    yield f"torn updates and repeated steps in {sum(kills['kills'].values())} kills", 0, wrong
    yield "torchtitan jobs with bit-exact hand-overs", len(cases), sum(each["is_bit_exact"] for each in cases)
    for model, bar in (("Llama in float32", 1e-5), ("Qwen3-MoE", 1e-3)):
        scores = [each[when] for each in cases if each["bar"] == bar for when in ("untrained", "after_3_steps")]
        apart = max(score["loss_difference"] for score in scores)
        yield f"torchtitan's loss against transformers', {model}", f"{bar:.0e} at most", f"{apart:.1e}"
    yield from (f"- {_origin(name)}" for name in names)


def nodes() -> Rows:
    names = "cluster/nodes.json", "cluster/chunks.json"
    large, many = map(_read, names)
    yield "vectors in", "peak memory, GB", "predicted", "CPU seconds a round", "predicted", "event loop, ns a parameter"
    for one in large["peers"]:
        memory = (f"{one[key] / 1e9:.2f}" for key in ("peak_bytes", "predicted_bytes"))
        times = (f"{one[key]:.1f}" for key in ("round_cpu_s", "predicted_cpu_s", "loop_ns_per_parameter"))
        yield one["vectors_in"], *memory, *times
    seconds, stall_s = [one["seconds"] for one in large["rounds"]], max(one["stall_s"] for one in many["rounds"])
    yield (
        f"- {large['parameters']:,} parameters in {large['fragments']} fragments; {len(seconds)} rounds of "
        f"{min(seconds):.0f} to {max(seconds):.0f} s. {_origin(names[0])}"
    )
    yield f"- In rounds of {many['chunks']:,} chunks the longest stall was {stall_s:.2f} s. {_origin(names[1])}"


def packing_growth() -> Rows:
    found = _read(name := "packing-growth.json")
    bars = found["bars"]
    yield "", "CPU seconds", f"times; bar {bars['cpu_s']}", "peak memory, MB", f"times; bar {bars['peak_bytes']}"
    for kind, (small, large) in found["runs"].items():
        cells = [f"{small['count']:,} and {large['count']:,} {kind}"]
        for key, unit in (("cpu_s", 1), ("peak_bytes", 1e6)):
            times = large[key] / small[key]
            cells.append(f"{small[key] / unit:.0f} and {large[key] / unit:.0f}")
            cells.append(f"{times:.2f}, {_verdict(times <= bars[key])}")
        yield cells
    yield f"Source: {_origin(name)}."


def _markdown(given: Rows) -> str:
    try:
        header, *lines = given
    except FileNotFoundError:
        return "No result is committed, so no bar is shown to be met."
    rows = [header, ["---"] * len(header), *(row for row in lines if not isinstance(row, str))]
    table = [f"| {' | '.join(map(str, row))} |" for row in rows]
    return "\n".join([*table, "", *(line for line in lines if isinstance(line, str))]).strip()


def filled(page: str) -> str:
    """The page with every marked table written anew."""

    def table(match: re.Match[str]) -> str:
        rows: Callable[[], Rows] = globals()[match[1]]
        return f"<!-- table: {match[1]} -->\n\n{_markdown(rows())}\n\n<!-- end -->"

    return re.sub(r"<!-- table: (\w+) -->.*?<!-- end -->", table, page, flags=re.DOTALL)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(filled(path.read_text(encoding="utf-8")), encoding="utf-8")
