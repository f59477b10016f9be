"""Result tables on public runs of home PCs. Each docstring is printed with its table, as `table.py` explains."""

from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.home.report import FIGURES, ROUGH_FIGURES, format_figure
from peers.terminal.figures import format_size
from swarm.charter.manifest import DECAY_SHARE
from tests.reference.results.table import (
    RESULTS_LINK,
    Rows,
    Source,
    format_percent,
    format_verdict,
    list_results,
    read,
    table,
)


def _cite_simulation(name: str) -> Source:
    """Return a result file of `bench home` as a source, with the command that reproduces it."""
    setup = read(name)["setup"]
    command = f"tapestry bench home --peers {setup['peers']} --days {setup['days']:g} --seed {setup['seed']}"
    if setup.get("rough"):
        command += " --rough"
    if "rules-0.8" in name:
        command += " --rules 0.8"
    return Source(name, command)


def _find_target(run: Any, field: str) -> Any:
    """Return a figure's target, with its `limit` and whether the run `met` it, or None if the figure has none."""
    for target in run["bars"]:
        if target["name"] == field:
            return target
    return None


def _format_judged_figure(run: Any, field: str) -> str:
    """Return a figure of a run, with a remark if it has a target that it did not meet."""
    figure = format_figure(field, run.get(field))
    target = _find_target(run, field)
    if target is None or target["met"]:
        return figure
    remark = "not judged" if target["met"] is None else "**missed**"
    is_figure_missing = figure == "-"
    return remark if is_figure_missing else f"{figure}, {remark}"


def _format_simulated_hours(run: Any) -> str:
    return f"{24 * run['setup']['days']:.1f}"


def _link_to_plot(name: str) -> str:
    path = Path(name)
    return f"[{path.parent.name}]({RESULTS_LINK}/{path.with_suffix('.png')})"


def _compare_simulations(folder: str, figures: dict[str, Any]) -> Rows:
    """Yield a table with a row for each figure, and a column for each simulation in a folder of results."""
    names = list_results(f"{folder}/*/home.json")
    runs = [read(name) for name in names]

    yield "figure", "target", *(_link_to_plot(name) for name in names)
    yield "simulated hours", "", *(_format_simulated_hours(run) for run in runs)
    for field, (title, _) in figures.items():
        if all(field not in run for run in runs):
            continue
        measured = [run for run in runs if field in run]
        target = _find_target(measured[-1], field)
        limit = "" if target is None else format_figure(field, target["limit"])
        yield title, limit, *(_format_judged_figure(run, field) for run in runs)
    for name in names:
        yield _cite_simulation(name)


@table("A run of home PCs", "Simulated")
def public_run() -> Rows:
    """This is the *public run*: 50 home PCs and two servers train a billion parameters under the charter of
    `tapestry found --public`, using the real protocol code in virtual time. The servers and one PC are admitted. Each
    PC has 20 Mbit/s up and 100 down, 40 are behind NAT, and 40 are on only at night, while a server has 1 Gbit/s.
    During the day newcomers arrive, PCs lose power, and the first server is twice down for an hour. Each column's title
    links to its plot, and `benchmarks/home/figures.py` defines the figures. The decay meets its target if it begins
    between days 72 and 90.

    Seeds 1 and 2 have one server and the open charter of release 0.10, without verified means, and their PCs saved
    every round. The column `rules-0.8` has one server and the charter that release 0.8 wrote.

    The simulation rests on these assumptions, which no real home network has confirmed:

    - Transfers share a link equally and get 94 % of it. Round trips take 20 to 100 ms, and no packets are lost.
    - NAT and the DHT are models that send as many bytes as the real ones. Hole punching works for half of all pairs.
    - Trainers are stand-ins at 10 to 100 TFLOP/s, which start in 45 s and copy updates at 1 GB/s. Each PC has 32 GB of
      memory and a 12 GB card.
    - Nodes take outer steps and use their disks at 500 MB/s, and their other work takes no time.
    - A round has 32 chunks instead of 239, so two time limits for single messages and the rate limits are lifted.
      Voters draw five times as many of these chunks, and each costs a fifth.
    - PCs train on the run's text. A night PC stops once a day, which accounts for most of its writes.
    - The sizes of ledgers and receipts are calculated from [real ones](#a-volunteers-disk).
    - Text downloads, the file system's journal, validity checks of chunks and the model's quality are left out.
    """
    return _compare_simulations("home", FIGURES)


@table("A rough day", "Simulated")
def rough_day() -> Rows:
    """The same machines now have the misfortunes of a real public run. Links vary from half to twice their stated rate,
    ten lose packets, and households share a link whose address changes daily. The first server is down for four hours
    while the night PCs arrive. Three PCs are broken: one claims 16 times its tokens without computing, one sends noise,
    and one repeats old updates. Because they contribute nothing, the learning rate decays later than planned, and the
    founder may need to extend the run. Most late rounds fall in the server's outage, when home PCs own half of the
    chunks and must also upload the voters' samples.

    A PC counts as *named* once any peer objects to its work. These assumptions differ from those of the plain day:

    - Updates are real, from a transformer of 131,072 parameters, so the guards' statistics are noisier than at full
      size.
    - Audits test updates of at most 256 short sequences. Real updates have more, so [verdicts may come
      later](faults.md#spot-checks).
    - Packet loss limits each connection to CUBIC's rate. TCP slow start and the link test of `join` are left out.
    - Nodes have two cores, each of which processes 55 MB a second.
    - Text downloads use bandwidth. Both servers hold all the text, and arriving PCs know both addresses.
    """
    return _compare_simulations("home/rough", ROUGH_FIGURES)


@table("Short rounds for a fast swarm", "Simulated")
def short_rounds() -> Rows:
    """This checks what `found --public --peers 50 --tflops 30 --tokens 100B` plans for a billion parameters, with the
    links and assumptions of the plain day, but only one server. 48 PCs arrive together, and rounds are long while they
    download the state. Two newcomers follow once all of those count.

    ![The PCs that count, and the length of the rounds](RESULTS/plan/home.png)
    """
    name = "plan/home.json"
    run = read(name)
    yield "figure", "value"
    yield "simulated hours", _format_simulated_hours(run)
    for field in ("forks", "compute_share", "counted_share", "newcomer_s", "on_time_share", "server_bytes_per_day"):
        title, _ = FIGURES[field]
        yield title, _format_judged_figure(run, field)

    lengths_s = [length_s for _, counted, length_s in run["samples"] if counted >= 0.9 * run["setup"]["peers"]]
    yield (
        f"Rounds are planned to take {run['round_seconds']:.0f} s. The {len(lengths_s)} that count at least nine "
        f"tenths of the PCs take {min(lengths_s)} to {max(lengths_s)} s, with a median of {median(lengths_s):.0f} s."
    )
    yield f"The last PC of the crowd waits {format_figure('return_s', run['return_s'])} until it counts."
    yield Source(name, "make lab NAME=plan")


@table("One slow link", "Simulated")
def straggler() -> Rows:
    """In a public run with a server and eight PCs, one PC's link slows down during an all-reduce and stays slow. The
    table shows what that costs the other peers over the next two hours, depending on the slow PC's role.
    """
    rows = read("home/straggler.json")["rows"]
    undisturbed_tokens_per_s = rows[0]["others_tokens_per_s"]

    yield "slow PC", "Mbit/s up, down", "rounds in two hours", "longest pause", "the others' tokens"
    for row in rows:
        link = f"{row['up_mbit']:g}, {row['down_mbit']:g}"
        pause = f"{row['longest_pause_s'] / 60:.1f} min"
        share_of_tokens = row["others_tokens_per_s"] / undisturbed_tokens_per_s
        yield row["slow_pc"], link, row["rounds"], pause, format_percent(share_of_tokens)
    yield Source("home/straggler.json")


@table("The day of the decay", "Simulated")
def decay() -> Rows:
    """`found` plans a run's tokens from `--peers` and `--tflops`, so that the learning rate starts to decay in the last
    fifth of the planned 90 days. Here it is given the true values, and the simulated progress is extrapolated.
    Downloads and outages delay the decay, here by up to nine days. The 200 PCs start with the weights and stay on all
    day, under the open charter of release 0.10. A wrong estimate matters much more, since twice the expected swarm
    reaches the decay in half the time.
    """
    yield "PCs", "simulated hours", "planned tokens", "the decay begins", "and ends", "target"
    for name in ("home/decay-8.json", "home/seed-0/home.json", "home/decay-200.json"):
        run = read(name)
        first_day = run["decay_day"]
        last_day = first_day / (1 - DECAY_SHARE)
        yield (
            run["setup"]["peers"],
            _format_simulated_hours(run),
            f"{run['planned_tokens'] / 1e9:,.0f} B",
            format_figure("decay_day", first_day),
            format_figure("decay_day", last_day),
            format_verdict(_find_target(run, "decay_day")["met"]),
        )
        yield _cite_simulation(name)


@table("A thousand PCs", "Simulated")
def thousand_pcs() -> Rows:
    """This simulation has the model and links of the public run, with 800 PCs behind NAT and as many servers as `found`
    asks for. It is simpler than the day of 50 PCs, because all PCs start together with the initial weights, none is
    limited to the night, and it ends before the first outage. It leaves out the servers' CPU time and the cost of a
    thousand libp2p connections. The coordination figures exclude the first round, in which every PC starts. Most
    of the leader's coordination is heartbeats and the DHT, and about 2 MB is the lists of its means' inputs.

    A server that fails during an all-reduce can cost its PCs that round and the next. This has not been simulated at
    this size.
    """
    name = "home/thousand.json"
    run = read(name)

    yield f"{run['setup']['peers']:,} PCs and {run['setup']['servers']} servers", "value", "target"
    for field in ("full_rounds", "counted_share", "leader_bytes_per_round", "forks", "errors"):
        title, _ = FIGURES[field]
        target = _find_target(run, field)
        limit = str(round(target["limit"])) if field == "errors" else format_figure(field, target["limit"])
        yield title, format_figure(field, run[field]), f"{limit}: {format_verdict(target['met'])}"
    for field in ("on_time_share", "busiest_bytes_per_round", "peak_owner_share", "server_bytes_per_day"):
        title, _ = FIGURES[field]
        yield title, format_figure(field, run[field]), ""
    yield _cite_simulation(name)


@table("A volunteer's disk", "Measured, predicted and simulated")
def disk() -> Rows:
    """This table checks the estimates of `join` and of the simulation against real peers. A server and six PCs train
    4.3 million parameters at 20 Mbit/s with rounds of 6 seconds, and 31 rounds are scaled up to a day. The PC behind
    NAT runs the built-in trainer, while the dialable one runs a stand-in that saves no optimizer state. Both train
    on their own text, so they save every round.
    """
    name = "home/disk.json"
    labels = {"growth_bytes": "growth", "written_bytes": "writes", "traffic_bytes": "traffic"}

    yield "PC", "in 24 hours", "measured", "`join` states", "`bench home` simulates"
    for kind, pc in read(name)["pcs"].items():
        for field, label in labels.items():
            is_simulated = field in pc["simulated_over_measured"]
            yield (
                kind.replace("_nat", " NAT"),
                label,
                format_size(pc["measured"][field]),
                format_size(pc["stated"][field]),
                format_size(pc["simulated"][field]) if is_simulated else "-",
            )
    yield Source(name)


@table("Friends behind NAT", "Measured")
def friends() -> Rows:
    """A server with one open port and three PCs behind NAT continue pythia-14m on German text, in network namespaces at
    20 Mbit/s. The PCs take turns, one is killed and a newcomer arrives, and the founder exports the model while all PCs
    are off. Rounds are due after a fixed time, so the loss depends on the machine's speed and load.
    """
    name = "home/friends.json"
    run = read(name)
    loss = run["unseen_loss"]
    waits_s = [start["first_counted_s"] for start in run["starts"]]

    yield "rounds", "forks", "exported round", "loss on unseen text", "from a start to a counted update"
    yield (
        run["rounds_with_updates"],
        run["forks"],
        run["exported_round"],
        f"{loss['before']:.2f} to {loss['after']:.2f}",
        f"{min(waits_s)} to {max(waits_s)} s",
    )
    yield Source(name)


def _compare_costs(short_chain: Any, long_chain: Any, key: str) -> str:
    """Return one cost on both chains, in seconds or MB, or an empty cell if it was not measured."""
    if key not in long_chain:
        return ""
    if key.endswith("_bytes"):
        return f"{short_chain[key] / 1e6:.0f} / {long_chain[key] / 1e6:.0f}"
    return f"{short_chain[key]:.1f} / {long_chain[key]:.1f}"


@table("An old run", "Measured")
def old_run() -> Rows:
    """A newcomer verifies all of a run's commit records, so joining takes longer as the run ages. Each cell gives the
    cost for real peers on a chain of 100 records, and then on a long one (26,000 records are 90 days of the public
    run). Records list their peers either as unsigned `compact entries` or with each peer's signed request to join.
    Newcomers and restarts are timed until an update counts, and the visitor is `tapestry run recover`. The targets
    allow the long chain 300 more seconds for a newcomer, 5 for the quickest of three restarts, and 200 MB more memory.
    """
    label_by_case = {
        "newcomer": "newcomer",
        "restart": "restart",
        "server": "start of an auxiliary peer",
        "visitor": "visitor",
        "visitor_again": "visitor, again",
    }
    file_by_record_form = {"compact entries": "home/age.json", "signed joins": "home/age-joins.json"}
    cost_keys = "seconds", "cpu_s", "peak_bytes", "received_bytes"

    yield "records with", "", "seconds", "CPU seconds", "MB of memory", "MB received", "CPU seconds for 1,000 rounds"
    for record_form, name in file_by_record_form.items():
        run = read(name)
        extra_rounds = run["long"]["rounds"] - run["short"]["rounds"]
        for case, label in label_by_case.items():
            short_chain = run["short"][case]
            long_chain = run["long"][case]
            costs = [_compare_costs(short_chain, long_chain, key) for key in cost_keys]
            cpu_s_per_1000_rounds = 1000 * (long_chain["cpu_s"] - short_chain["cpu_s"]) / extra_rounds
            yield record_form, label, *costs, f"{cpu_s_per_1000_rounds:.2f}"

        size = f"{run['long']['rounds']:,} records of {run['record_bytes'] / 1000:.0f} kB"
        yield f"With {record_form}, the long chain has {size}, and the targets are {format_verdict(run['is_met'])}."
        yield Source(name)


@table("The public page", "Measured and predicted")
def public_page() -> Rows:
    """`tapestry page` stores running totals, so it reads each commit record only once. This benchmark times it on real
    signed records of a large, old run, with invented totals for the earlier rounds.
    """
    document = read("page.json")
    cpu_s = document["cpu_s"]
    rounds = document["rounds"]
    yield f"{rounds:,} rounds of {document['seats']:,} peers, {document['peers']:,} names", "CPU seconds"
    yield "a start with stored totals", f"{cpu_s['start']:.2f}"
    yield "a refresh with a new round", f"{cpu_s['new_round']:.2f}"
    yield "a refresh without one", f"{cpu_s['no_new_round']:.2f}"
    yield "reading one record", f"{cpu_s['one_record']:.3f}"
    yield "the first reading of all records, predicted from that", f"{rounds * cpu_s['one_record']:.0f}"
    yield f"The totals take {document['sums_bytes'] / 1e6:.1f} MB."
    yield Source("page.json")
