"""Result tables on crashes and broken peers. Each docstring is printed with its table, as `table.py` explains."""

from statistics import median_low

from tests.reference.results.table import Rows, Source, format_percent, read, table

_RUN_BY_FAMILY = {
    "public": "public run",
    "plain": "consortium with plain means",
    "secure": "consortium with secure sums",
    "legacy": "rules that `found` no longer writes",
    "upgraded": "state folders that an earlier release has written",
}


@table("Random faults", "Simulated")
def schedules() -> Rows:
    """Each schedule runs the real protocol code in virtual time, and mixes crashes, partitions, broken hardware,
    rollbacks and the members' other commands. In some, a member or a volunteer also drops, delays, alters and invents
    messages. A schedule fails if it breaks an invariant, for example by a fork or by blaming an honest peer, or if the
    run does not recover once the honest peers are connected again.

    A run has recovered when two new rounds have honest updates, and every honest peer has taken part. Deadlines have a
    ceiling of 3 or 10 s instead of 60 s, so real recoveries take longer.
    """
    name = "faults/schedules.json"
    run = read(name)
    yield "kind of run", "schedules passed", "rounds", "median recovery, s", "longest, s"
    for family, label in _RUN_BY_FAMILY.items():
        figures = run["families"][family]
        median_s = figures["recovery_s"]["middle"]
        longest_s = figures["recovery_s"]["most"]
        yield label, f"{figures['passed']:,}", f"{figures['rounds']:,}", f"{median_s:.1f}", f"{longest_s:.0f}"

    yield f"{len(run['failed'])} of {run['seeds']:,} schedules failed."
    completed_commands = sum(run["commands"].values())
    failed_commands = sum(run.get("failed_commands", {}).values())
    yield (
        f"Those that passed had {sum(run['faults'].values()):,} faults. Of the members' commands in them, "
        f"{completed_commands:,} completed, and {failed_commands:,} failed or timed out."
    )
    yield Source(name, "make lab NAME=schedules")


@table("Finding a forger", "Simulated")
def forgers() -> Rows:
    """In each round, one owner lengthens one of its means by 2 %, which only recomputing that mean can show. The voters
    together recompute a fifth of the chunks. The table counts the seeds in which an honest voter has named the owner,
    with evidence that verifies, within 20 rounds. Voters would check a vector as small as this one whole, so the lab
    switches that minimum off.

    An owner that hides the inputs of its forgery leaves no proof, because a crash looks the same. It counts as named
    once a voter warns of it, which that voter does the second time.
    """
    name = "faults/forgeries.json"
    run = read(name)
    yield "members", "the owner", "seeds", "named", "median round", "forgeries found", "honest peers named"
    for case in run["forgers"]:
        rounds = [number for number in case["named_in_round"] if number is not None]
        yield (
            case["members"],
            "hides its inputs" if case["hides_inputs"] else "shows its inputs",
            len(case["named_in_round"]),
            format_percent(len(rounds) / len(case["named_in_round"]), decimals=0),
            median_low(rounds) if rounds else "",
            f"{case['found']:,} of {case['forgeries']:,}",
            case["honest_named"],
        )
    honest_means = sum(case["means"] for case in run["honest"])
    false_accusations = sum(len(case["faults"]) for case in run["honest"])
    yield f"Recomputing {honest_means:,} honest means of awkward updates named {false_accusations} owners."
    yield Source(name)


@table("Samples in large runs", "Simulated and predicted")
def large_runs() -> Rows:
    """The voters of a public run with a billion parameters draw their real samples, without a swarm. A voter downloads
    at most what its link carries in 5 % of a round, or two updates' worth if that is more, so they check less in a very
    large run. The last column follows from the share, for an owner that forges one chunk in every round.

    The two larger runs average in two levels. Their share includes the chunks that a server draws among its own
    results, which checks the sums in them but not that server. A forging server therefore lasts longer than stated.
    """
    name = "faults/forgeries.json"
    yield "volunteers", "servers", "voters", "chunks checked", "named within 20 rounds"
    for case in read(name)["large_runs"]:
        named_share = 1 - (1 - case["checked_share"]) ** 20
        counts = (f"{case[key]:,}" for key in ("volunteers", "servers", "voters"))
        yield *counts, format_percent(case["checked_share"]), format_percent(named_share, decimals=0)
    yield Source(name)


@table("Spot checks", "Measured")
def spot_check_power() -> Rows:
    """A spot check tests whether an update really came from the sequences that its sender claims. The table gives the t
    statistic of one check of an honest update and of a copied one, each with a standard error of about 1. The statistic
    falls as an update covers more sequences, and below about 2 a broken peer may never be identified. An update in
    [the run of home PCs](network.md#a-run-of-home-pcs) has 1,000 to 10,000 sequences, and no model of that size has
    been checked.
    """
    name = "faults/audit-power.json"
    yield "model", "parameters", "sequences in the updates", "t", "t of a copy"
    for row in read(name)["rows"]:
        sequence_counts = "; ".join(f"{count:,}" for count in row["sequences"])
        t_statistics = "; ".join(f"{t:,}" for t in row["t"])
        yield row["model"], f"{row['parameters'] / 1e6:.1f} M", sequence_counts, t_statistics, row["t_of_a_copy"]
    yield Source(name)


@table("Rolling back a public run", "Simulated")
def rollback() -> Rows:
    """After a rollback of [the run of home PCs](network.md#a-run-of-home-pcs), every PC must download the old weights
    and momentum. Here only one server, with 1 Gbit/s, has kept them. All figures are in minutes.
    """
    name = "home/rollback.json"
    run = read(name)
    yield "minutes until the rollback is on record", "the first PC counts again", "half of them", "all"
    yield run["record_min"], run["first_min"], run["half_min"], run["all_min"]
    yield f"{run['back']} of {run['peers']} PCs came back."
    yield Source(name)
