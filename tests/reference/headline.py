"""Generates the README's table of headline figures. Each row links to the full table."""

from collections.abc import Iterator

from benchmarks.scaling.report import worth_text
from benchmarks.scaling.swarms import DEFAULTS, PUBLIC
from peers.founding.default_model import planned_llama_runs
from peers.machine.fit import hypothetical_peer, largest_by_memory_mode
from tests.reference.markdown import anchor, grid
from tests.reference.results import allreduce, clusters, home, memory, race, worth
from tests.reference.results.table import Table, matching, read


def _basis(page: str, full: Table, setting: str) -> str:
    return f"[{full.basis.lower()}](docs/reference/results/{page}.md#{anchor(full.title)}), {setting}"


def _rows() -> Iterator[tuple[str, str, str]]:
    scaling = worth.read_scaling("scaling.json")
    worths = {row.name: worth_text(row).partition(" (")[0] for row in scaling.results if row.peers == 8}
    yield (
        "Speed-up of 8 peers over one GPU",
        f"**{worths[PUBLIC]} times** on home links, {worths[DEFAULTS]} with more frequent averaging",
        _basis("training", worth.worths, f"{scaling.parameters:,} parameters"),
    )

    links = read("race.json")["links"]
    times = [{one["name"]: one["seconds_to_target"] for one in link["contestants"]} for link in links]
    saved = (1 - seconds["Tapestry"] / seconds["hivemind"] for seconds in times)
    yield (
        "Time to reach hivemind's final loss",
        ", ".join(
            f"**{100 * share:.0f} % less** at {link['link_mbit']} Mbit/s"
            for share, link in zip(saved, links, strict=True)
        ),
        _basis("training", race.race, "4 peers, scaled-down model and links"),
    )

    ratio = allreduce.over_hivemind()
    runs = len(ratio.ratios)
    spread = "one run" if runs == 1 else f"median of {runs} runs, {ratio.min:.1f} to {ratio.max:.1f}"
    yield (
        "Averaging 128 MB among 4 peers",
        f"**{ratio.median:.1f} times** as fast as hivemind ({spread})",
        _basis("network", allreduce.whole_round, "one machine, large chunks"),
    )

    days = [read(name) for name in matching("home/seed-*/home.json")]
    yield (
        "50 home PCs training 1 B parameters",
        f"GPUs compute **{100 * min(day['compute_share'] for day in days):.0f} %** of the time once they have joined",
        _basis("network", home.home, "one day at 20 Mbit/s"),
    )

    sizes = {
        memory_mode: memory.billions(run)
        for memory_mode, run in largest_by_memory_mode(planned_llama_runs(), hypothetical_peer(24, 64)).items()
    }
    yield (
        "Largest model on a 24 GB card",
        f"**{sizes['lean']}** parameters, or {sizes['streamed']} when offloading to 64 GB of RAM",
        _basis("hardware", memory.machines, "not run on a GPU"),
    )

    yield (
        "Clusters instead of single machines",
        f"held-out loss changes by **{100 * (read('cluster/quality.json')['loss_ratio'] - 1):+.1f} %**",
        _basis("clusters", clusters.clusters, "CPU ranks, tiny model"),
    )


def table() -> str:
    return grid(("What", "Result", "Basis"), _rows())
