"""Tables on public runs of home PCs."""

from pathlib import Path
from typing import Any

from benchmarks.home.report import FIGURES, ROUGH_FIGURES, format_figure
from peers.terminal.figures import format_size
from swarm.charter.manifest import DECAY_SHARE
from tests.reference.results.table import RESULTS_LINK, Rows, Source, matching, read, table, verdict


def _source(name: str) -> Source:
    setup = read(name)["setup"]
    options = " --rough" * setup.get("rough", False) + " --rules 0.8" * ("rules-0.8" in name)
    sizes = f"--peers {setup['peers']} --days {setup['days']:g} --seed {setup['seed']}"
    return Source(name, f"tapestry bench home {sizes}{options}")


def _days(folder: str, figures: dict[str, Any]) -> Rows:
    names = matching(f"{folder}/*/home.json")
    runs = [read(name) for name in names]
    plots = (f"[{Path(name).parent.name}]({RESULTS_LINK}/{Path(name).with_suffix('.png')})" for name in names)
    yield "figure", "target", *plots
    yield "simulated hours", "", *(f"{24 * one['setup']['days']:.1f}" for one in runs)
    for field, (title, _) in figures.items():
        if all(field not in one for one in runs):
            continue
        bars = [next((bar for bar in one["bars"] if bar["name"] == field), {}) for one in runs]
        marks = [{True: "", False: ", **missed**", None: ", not judged"}[bar.get("met", True)] for bar in bars]
        cells = (format_figure(field, one.get(field)) + mark for one, mark in zip(runs, marks, strict=True))
        yield (
            title,
            format_figure(field, bars[-1]["limit"]) if bars[-1] else "",
            *(cell.removeprefix("-, ") for cell in cells),
        )
    yield from map(_source, names)


@table("A run of home PCs", "Simulated")
def home() -> Rows:
    """This is the *public run*: 50 home PCs and one server train a billion parameters under the charter of
    `tapestry found --open`, using the real protocol code in virtual time. Each PC has 20 Mbit/s up and 100 down, 40 are
    behind NAT, and 40 are on only at night, while the server has 1 Gbit/s. During the day newcomers arrive, PCs lose
    power, and the server is twice down for an hour. The column `rules-0.8` uses the charter that release 0.8 wrote.
    Each column's title links to its plot, and `benchmarks/home/figures.py` defines the figures. The decay meets its
    target if it begins between days 72 and 90.

    The simulation rests on these assumptions, which no real home network has confirmed:

    - Transfers share a link equally and get 94 % of it. Round trips take 20 to 100 ms, and no packets are lost.
    - NAT and the DHT are models that send as many bytes as the real ones. Hole punching works for half of all pairs.
    - Trainers are stand-ins at 10 to 100 TFLOP/s, which start in 45 s and copy updates at 1 GB/s. Each PC has 32 GB of
      memory and a 12 GB card.
    - Nodes take outer steps and use their disks at 500 MB/s, and their other work takes no time.
    - A round has 32 chunks instead of 239, so two time limits for single messages and the rate limits are lifted.
    - The sizes of ledgers and receipts are calculated from [real ones](#a-volunteers-disk).
    - Text downloads, the file system's journal, validity checks of chunks and the model's quality are left out.
    """
    return _days("home", FIGURES)


@table("A rough day", "Simulated")
def rough_home() -> Rows:
    """The same PCs now have two servers and the misfortunes of a real public run. Links vary from half to twice their
    stated rate, ten lose packets, and households share a link whose address changes daily. The first server is down for
    four hours while the night PCs arrive. Three PCs are broken: one claims 16 times its tokens without computing, one
    sends noise, and one repeats old updates. Because they contribute nothing, the learning rate decays later than
    planned, and the founder may need to extend the run.

    A PC counts as *named* once any peer objects to its work. These assumptions differ from those of the plain day:

    - Updates are real, from a transformer of 131,072 parameters, so the guards' statistics are noisier than at full
      size.
    - Audits test updates of at most 256 short sequences. Real updates have more, so [verdicts may come
      later](faults.md#spot-checks).
    - Packet loss limits each connection to CUBIC's rate. TCP slow start and the link test of `join` are left out.
    - Nodes have two cores, each of which processes 55 MB a second.
    - Text downloads use bandwidth. Both servers hold all the text, and arriving PCs know both addresses.
    """
    return _days("home/rough", ROUGH_FIGURES)


@table("One slow link", "Simulated")
def straggler() -> Rows:
    """In a public run with a server and eight PCs, one PC's link slows down during an all-reduce and stays slow. The
    table shows what that costs the other peers over the next two hours, depending on the slow PC's role.
    """
    yield "slow PC", "Mbit/s up, down", "rounds in two hours", "longest pause", "the others' tokens"
    for row in (rows := read("home/straggler.json")["rows"]):
        share = row["others_tokens_per_s"] / rows[0]["others_tokens_per_s"]
        link = f"{row['up_mbit']:g}, {row['down_mbit']:g}"
        pause = f"{row['longest_pause_s'] / 60:.1f} min"
        yield row["slow_pc"], link, row["rounds"], pause, f"{100 * share:.1f} %"
    yield Source("home/straggler.json")


@table("The day of the decay", "Simulated")
def decay() -> Rows:
    """`found` plans a run's tokens from `--peers` and `--tflops`, so that the learning rate starts to decay in the last
    fifth of the planned 90 days. Here it is given the true values, and the simulated progress is extrapolated.
    Downloads and outages delay the decay, here by up to nine days. The 200 PCs start with the weights and stay on all
    day. A wrong estimate matters much more, since twice the expected swarm reaches the decay in half the time.
    """
    names = "home/decay-8.json", "home/seed-0/home.json", "home/decay-200.json"
    yield "PCs", "simulated hours", "planned tokens", "the decay begins", "and ends", "target"
    for run in map(read, names):
        setup, (bar,) = run["setup"], (bar for bar in run["bars"] if bar["name"] == "decay_day")
        days = (format_figure("decay_day", run["decay_day"] / share) for share in (1, 1 - DECAY_SHARE))
        tokens = f"{run['planned_tokens'] / 1e9:,.0f} B"
        yield setup["peers"], f"{24 * setup['days']:.1f}", tokens, *days, verdict(bar["met"])
    yield from map(_source, names)


@table("A thousand PCs", "Simulated")
def thousand() -> Rows:
    """This simulation has the model and links of the public run, with 800 PCs behind NAT and as many servers as `found`
    asks for. It is simpler than the day of 50 PCs, because all PCs start together with the initial weights, none is
    limited to the night, and it ends before the first outage. It leaves out the servers' CPU time and the cost of a
    thousand libp2p connections. The coordination figures exclude the first round, which exceeds the target slightly
    because every PC starts in it.

    A server that fails during an all-reduce can cost its PCs that round and the next. This has not been simulated at
    this size.
    """
    name = "home/thousand.json"
    run = read(name)
    bars = {bar["name"]: bar for bar in run["bars"]}
    yield f"{run['setup']['peers']:,} PCs and {run['setup']['servers']} servers", "value", "target"
    for field in ("full_rounds", "counted_share", "leader_bytes_per_round", "forks", "errors"):
        limit = bars[field]["limit"]
        stated = str(round(limit)) if field == "errors" else format_figure(field, limit)
        yield (
            FIGURES[field][0],
            format_figure(field, run[field]),
            f"{stated}: {'met' if bars[field]['met'] else '**missed**'}",
        )
    for field in ("on_time_share", "busiest_bytes_per_round", "peak_owner_share", "server_bytes_per_day"):
        yield FIGURES[field][0], format_figure(field, run[field]), ""
    yield _source(name)


@table("A volunteer's disk", "Measured, predicted and simulated")
def disk() -> Rows:
    """This table checks the estimates of `join` and of the simulation against real peers. A server and six PCs train
    4.3 million parameters at 20 Mbit/s with rounds of 6 seconds, and 31 rounds are scaled up to a day. The PC behind
    NAT runs the built-in trainer, while the dialable one runs a stand-in that saves no optimizer state.
    """
    name = "home/disk.json"
    yield "PC", "in 24 hours", "measured", "`join` states", "`bench home` simulates"
    for kind, pc in read(name)["pcs"].items():
        for field, told in (("growth_bytes", "growth"), ("written_bytes", "writes"), ("traffic_bytes", "traffic")):
            simulated = format_size(pc["simulated"][field]) if field in pc["simulated_over_measured"] else "-"
            sizes = (format_size(pc[source][field]) for source in ("measured", "stated"))
            yield kind.replace("_nat", " NAT"), told, *sizes, simulated
    yield Source(name)


@table("Friends behind NAT", "Measured")
def friends() -> Rows:
    """A server with one open port and three PCs behind NAT continue pythia-14m on German text, in network namespaces at
    20 Mbit/s. The PCs take turns, one is killed and a newcomer arrives, and the founder exports the model while all PCs
    are off. Rounds are due after a fixed time, so the loss depends on the machine's speed and load.
    """
    run = read(name := "home/friends.json")
    loss = run["unseen_loss"]
    waits = [start["first_counted_s"] for start in run["starts"]]
    rounds = (run[field] for field in ("rounds_with_updates", "forks", "exported_round"))
    yield "rounds", "forks", "exported round", "loss on unseen text", "from a start to a counted update"
    yield *rounds, f"{loss['before']:.2f} to {loss['after']:.2f}", f"{min(waits)} to {max(waits)} s"
    yield Source(name)


@table("An old run", "Measured")
def age() -> Rows:
    """A newcomer verifies all of a run's commit records, so joining takes longer as the run ages. Each cell gives the
    cost for real peers on a chain of 100 records, and then on a long one (26,000 records are 90 days of the public
    run). Records list their peers either in a compact form (`short seats`) or with each peer's signed request to join.
    Newcomers and restarts are timed until an update counts, and the visitor is `tapestry run recover`. The targets
    allow the long chain 300 more seconds for a newcomer, 5 for the quickest of three restarts, and 200 MB more memory.
    """
    cases = {"newcomer": "newcomer", "restart": "restart", "server": "start of an auxiliary peer"}
    cases |= {"visitor": "visitor", "visitor_again": "visitor, again"}
    runs = {"short seats": "home/age.json", "signed joins": "home/age-joins.json"}
    yield "records with", "", "seconds", "CPU seconds", "MB of memory", "MB received", "CPU seconds for 1,000 rounds"
    for kind, name in runs.items():
        run = read(name)
        for case, told in cases.items():
            short = run["short"][case]
            long = run["long"][case]
            units = (("seconds", 1, 1), ("cpu_s", 1, 1), ("peak_bytes", 1e6, 0), ("received_bytes", 1e6, 0))
            cells = (
                f"{short[of] / unit:.{n}f} / {long[of] / unit:.{n}f}" if of in long else "" for of, unit, n in units
            )
            rate = 1000 * (long["cpu_s"] - short["cpu_s"]) / (run["long"]["rounds"] - run["short"]["rounds"])
            yield kind, told, *cells, f"{rate:.2f}"
        size = f"{run['long']['rounds']:,} records of {run['record_bytes'] / 1000:.0f} kB"
        yield f"With {kind}, the long chain has {size}, and the targets are {verdict(run['is_met'])}."
        yield Source(name)


@table("The public page", "Measured and predicted")
def page() -> Rows:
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
