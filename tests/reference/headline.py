"""Generates the README's table of headline figures. Each row links to the full table in docs/reference/results.

A row compares with the rival at its best, and states the figure's main cost beside it.
"""

from typing import NamedTuple

from benchmarks.allreduce.run import speedup
from peers.founding.default_model import planned_llama_runs
from peers.machine.fit import hypothetical_peer, largest_by_memory_mode
from peers.terminal.figures import format_size
from tests.reference.markdown import anchor, format_table
from tests.reference.results import allreduce, home, memory, race, shakespeare
from tests.reference.results.table import Table, format_percent, read


class _Row(NamedTuple):
    subject: str
    result: str
    cost: str
    basis: str
    """Whether the result was measured, simulated or predicted, and under which conditions."""


def _format_basis(full_table: Table, *, page: str, conditions: str) -> str:
    link = f"docs/reference/results/{page}.md#{anchor(full_table.title)}"
    return f"[{full_table.basis.lower()}]({link}), {conditions}"


def _summarise_equal_tokens() -> _Row:
    rows = {row.arm: row for row in shakespeare.read_rows()}
    ours = rows["built-in"]
    rivals = {"ddp-muon": "DDP", "torchft": "torchft", "hivemind": "hivemind"}
    losses = []
    sizes = []
    for arm, name in rivals.items():
        loss_percent = 100 * (ours.loss / rows[arm].loss - 1)
        sign = "+" if round(loss_percent, 1) > 0 else ""
        losses.append(f"**{sign}{loss_percent:z.1f} %** against {name}")
        sizes.append(f"{name} {format_size(rows[arm].sent_bytes_per_peer)}")
    compared = [ours, *(rows[arm] for arm in rivals)]
    spread_percent = max(100 * (max(row.losses) - min(row.losses)) / row.loss for row in compared)
    conditions = f"tiny model, tuned rivals; seeds differ by up to {spread_percent:.1f} %"
    return _Row(
        "Loss of 4 real peers on equal tokens",
        ", ".join(losses),
        f"a peer sends {format_size(ours.sent_bytes_per_peer)} ({', '.join(sizes)})",
        _format_basis(shakespeare.equal_tokens, page="training", conditions=conditions),
    )


def _summarise_worth() -> _Row:
    rows = {row.arm: row for row in shakespeare.read_rows()}

    def format_worth(arm: str) -> str:
        worth = rows[arm].worth
        assert worth is not None
        return f"{worth.bound} {worth.replicas:.1f}".strip()

    # The last row of one machine is its longest run, which has the tokens of all four peers.
    alone_cpu_s = rows["alone-muon"].cpu_s
    our_cpu_ratio = rows["built-in"].cpu_s / alone_cpu_s
    return _Row(
        "What 4 peers are worth",
        f"**{format_worth('built-in')} machines** (DDP: {format_worth('ddp-muon')}); with nanoGPT's own loop, "
        f"**{format_worth('own-loops')}** (DDP: {format_worth('ddp-nanogpt')})",
        f"{our_cpu_ratio:.1f} times the CPU time of one machine on the same tokens",
        _format_basis(shakespeare.equal_tokens, page="training", conditions="in tokens, not in time"),
    )


def _summarise_race() -> _Row:
    changes = []
    traffic_ratios = []
    for link in read("race.json")["links"]:
        contestants = {contestant["name"]: contestant for contestant in link["contestants"]}
        ours = contestants.pop("Tapestry")
        rivals_s = [rival["seconds_to_target"] for rival in contestants.values()]
        best_rival_s = min(seconds for seconds in rivals_s if seconds is not None)
        change_percent = 100 * (ours["seconds_to_target"] / best_rival_s - 1)
        direction = "less" if change_percent < 0 else "more"
        changes.append(f"**{abs(change_percent):.0f} % {direction}** at {link['link_mbit']} Mbit/s")
        traffic_ratios.append(ours["sent_bytes_per_peer"] / contestants["hivemind"]["sent_bytes_per_peer"])
    return _Row(
        "Time to a loss, against hivemind patched never to wait",
        ", ".join(changes),
        f"up to {max(traffic_ratios):.1f} times the bytes of unpatched hivemind",
        _format_basis(race.race, page="training", conditions="scaled-down model and links, one seed"),
    )


def _summarise_allreduce() -> _Row:
    whole_node, _bare_round, hivemind, *other_baselines = allreduce.read_engines(allreduce.PLAIN_RESULT)
    ratio = speedup(whole_node, hivemind)
    runs = len(ratio.ratios)
    spread = "one run" if runs == 1 else f"median of {runs} runs, {ratio.min:.1f} to {ratio.max:.1f}"

    sent = format_size(whole_node.wire_bytes_per_peer)
    costs = [f"a peer sends {sent} (hivemind {format_size(hivemind.wire_bytes_per_peer)})"]
    for baseline in other_baselines:
        costs.append(f"{whole_node.whole_s / baseline.whole_s:.1f} times the time of unencrypted {baseline.engine}")
    return _Row(
        "Averaging 128 MB among 4 peers",
        f"**{ratio.median:.1f} times** as fast as hivemind ({spread})",
        "; ".join(costs),
        _format_basis(allreduce.whole_round, page="network", conditions="whole nodes on one machine"),
    )


def _summarise_home_pcs() -> _Row:
    days = [read(home.PLAIN_DAY), read(home.ROUGH_DAY)]
    compute_share = min(day["compute_share"] for day in days)
    wait_s = max(day[field] for day in days for field in ("newcomer_s", "return_s"))
    pc_upload = format_size(max(day["sent_bytes_per_day"] for day in days))
    server_upload = format_size(max(day["server_bytes_per_day"] for day in days))
    return _Row(
        "50 home PCs training 1 B parameters",
        f"GPUs compute **{format_percent(compute_share, decimals=0)}** of the time once they have joined",
        f"joining takes up to {wait_s / 60:.0f} min; a PC uploads up to {pc_upload} a day, a server {server_upload}",
        _format_basis(home.public_run, page="network", conditions="20 Mbit/s, the worse of a plain and a rough day"),
    )


def _summarise_largest_model() -> _Row:
    pc = hypothetical_peer(gpu_gb=24, memory_gb=64)
    charter = largest_by_memory_mode(planned_llama_runs(), pc)["lean"]
    assert charter is not None
    return _Row(
        "Largest model on a 24 GB card",
        f"**{memory.format_model_size(charter)}** parameters, all of them trained",
        f"about {memory.format_writes_of_pc(charter, pc.with_memory_mode('lean'))} of disk writes a day",
        _format_basis(memory.largest_models, page="hardware", conditions="with 64 GB of RAM"),
    )


def table() -> str:
    """Return the table as Markdown."""
    rows = [
        _summarise_equal_tokens(),
        _summarise_worth(),
        _summarise_race(),
        _summarise_allreduce(),
        _summarise_home_pcs(),
        _summarise_largest_model(),
    ]
    return format_table(("What", "Result", "Cost", "Basis"), rows)
