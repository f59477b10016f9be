"""Generates the README's table of headline figures. Each row links to the full table in docs/reference/results."""

from typing import NamedTuple

from benchmarks.scaling.report import worth_text
from benchmarks.scaling.swarms import DEFAULTS, PUBLIC
from peers.founding.default_model import planned_llama_runs
from peers.machine.fit import hypothetical_peer, largest_by_memory_mode
from tests.reference.markdown import anchor, format_table
from tests.reference.results import allreduce, clusters, home, memory, race, shakespeare, worth
from tests.reference.results.table import Table, list_results, read


class _Row(NamedTuple):
    subject: str
    result: str
    basis: str
    """Whether the result was measured, simulated or predicted, and under which conditions."""


def _format_basis(full_table: Table, *, page: str, conditions: str) -> str:
    link = f"docs/reference/results/{page}.md#{anchor(full_table.title)}"
    return f"[{full_table.basis.lower()}]({link}), {conditions}"


def _summarise_speedup() -> _Row:
    scaling = worth.read_scaling("scaling.json")
    speedup_by_swarm = {}
    for swarm in scaling.results:
        if swarm.peers == 8:
            speedup, _, _range_over_seeds = worth_text(swarm).partition(" (")
            speedup_by_swarm[swarm.name] = speedup
    on_home_links = speedup_by_swarm[PUBLIC]
    with_defaults = speedup_by_swarm[DEFAULTS]
    return _Row(
        "Speed-up of 8 peers over one GPU",
        f"**{on_home_links} times** on home links, {with_defaults} with more frequent averaging",
        _format_basis(worth.swarm_worth, page="training", conditions=f"{scaling.parameters:,} parameters"),
    )


def _summarise_equal_tokens() -> _Row:
    rows = {row["arm"]: row for row in read("shakespeare.json")["rows"]}
    ours = rows["built-in"]
    comparisons = []
    for arm, name in (("ddp-muon", "DDP"), ("hivemind", "hivemind")):
        loss_percent = 100 * (ours["loss"] / rows[arm]["loss"] - 1)
        bytes_percent = 100 * ours["sent_bytes_per_peer"] / rows[arm]["sent_bytes_per_peer"]
        comparisons.append(f"**{loss_percent:+.1f} %** against {name}, with {bytes_percent:.0f} % of its bytes")
    return _Row(
        "Loss of 4 peers on equal tokens",
        "; ".join(comparisons),
        _format_basis(shakespeare.equal_tokens, page="training", conditions="tiny model, tuned rivals"),
    )


def _summarise_race() -> _Row:
    savings = []
    for link in read("race.json")["links"]:
        seconds = {contestant["name"]: contestant["seconds_to_target"] for contestant in link["contestants"]}
        saved_share = 1 - seconds["Tapestry"] / seconds["hivemind"]
        savings.append(f"**{100 * saved_share:.0f} % less** at {link['link_mbit']} Mbit/s")
    return _Row(
        "Time to reach hivemind's final loss",
        ", ".join(savings),
        _format_basis(race.race, page="training", conditions="4 peers, scaled-down model and links"),
    )


def _summarise_allreduce() -> _Row:
    speedup = allreduce.compute_speedup_over_hivemind()
    runs = len(speedup.ratios)
    spread = "one run" if runs == 1 else f"median of {runs} runs, {speedup.min:.1f} to {speedup.max:.1f}"
    return _Row(
        "Averaging 128 MB among 4 peers",
        f"**{speedup.median:.1f} times** as fast as hivemind ({spread})",
        _format_basis(allreduce.whole_round, page="network", conditions="whole nodes on one machine"),
    )


def _summarise_home_pcs() -> _Row:
    worst_compute_share = min(read(name)["compute_share"] for name in list_results("home/seed-*/home.json"))
    return _Row(
        "50 home PCs training 1 B parameters",
        f"GPUs compute **{100 * worst_compute_share:.0f} %** of the time once they have joined",
        _format_basis(home.public_run, page="network", conditions="one day at 20 Mbit/s"),
    )


def _summarise_largest_model() -> _Row:
    largest_runs = largest_by_memory_mode(planned_llama_runs(), hypothetical_peer(gpu_gb=24, memory_gb=64))
    lean_size = memory.format_model_size(largest_runs["lean"])
    on_smaller_card = largest_by_memory_mode(planned_llama_runs(), hypothetical_peer(gpu_gb=16, memory_gb=64))
    streamed_size = memory.format_model_size(on_smaller_card["streamed"])
    return _Row(
        "Largest model on a 24 GB card",
        f"**{lean_size}** parameters; a 16 GB card trains {streamed_size} by offloading to 64 GB of RAM",
        _format_basis(memory.largest_models, page="hardware", conditions="not run on a GPU"),
    )


def _summarise_clusters() -> _Row:
    loss_change = read("cluster/quality.json")["loss_ratio"] - 1
    return _Row(
        "Clusters instead of single machines",
        f"held-out loss changes by **{100 * loss_change:+.1f} %**",
        _format_basis(clusters.cluster_checks, page="clusters", conditions="CPU ranks, tiny model"),
    )


def table() -> str:
    """Return the table as Markdown."""
    rows = [
        _summarise_speedup(),
        _summarise_equal_tokens(),
        _summarise_race(),
        _summarise_allreduce(),
        _summarise_home_pcs(),
        _summarise_largest_model(),
        _summarise_clusters(),
    ]
    return format_table(("What", "Result", "Basis"), rows)
