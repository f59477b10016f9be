"""Result tables on crashes and broken peers. Each docstring is printed with its table, as `table.py` explains."""

from statistics import median_low
from typing import Any

from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table

_SCHEDULES = "faults/schedules.json"
_RUN_BY_FAMILY = {
    "public": "public run",
    "plain": "consortium with plain means",
    "secure": "consortium with secure sums",
    "legacy": "rules that `found` no longer writes",
    "upgraded": "stored states of releases 0.8 and 0.9",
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
    yield from _rows_by_family(_SCHEDULES)
    yield Source(_SCHEDULES)


def _rows_by_family(result_file: str) -> Rows:
    yield "kind of run", "schedules passed", "rounds", "median recovery, s", "longest, s"
    families = read(result_file)["families"]
    for family, name in _RUN_BY_FAMILY.items():
        if family in families:
            figures = families[family]
            median_s = figures["recovery_s"]["middle"]
            longest_s = figures["recovery_s"]["most"]
            yield name, f"{figures['passed']:,}", f"{figures['rounds']:,}", f"{median_s:.1f}", f"{longest_s:.0f}"


@table("Outcomes of the random faults", "Simulated")
def schedule_outcomes() -> Rows:
    """The rows on faults and commands count only the schedules that passed."""
    run = read(_SCHEDULES)
    yield "figure", "value"
    yield "schedules", f"{run['seeds']:,}"
    yield "failed", len(run["failed"])
    yield "passed with a faulty member or volunteer", f"{run['fault_groups']['member']:,}"
    yield "actions of the faulty peers", f"{sum(run['faulty_peers'].values()):,}"
    yield "crashes, partitions and other faults", f"{sum(run['faults'].values()):,}"
    for command, count in sorted(run["commands"].items()):
        yield f"commands completed: {command}", f"{count:,}"
    yield "commands that failed or timed out", f"{sum(run.get('failed_commands', {}).values()):,}"
    yield Source(_SCHEDULES)


@table("Arbitrary governance documents", "Simulated")
def arbitrary_documents() -> Rows:
    """These schedules have the same faults and checks in consortia of four or more. In each, one member also sends
    arbitrary amendments, revocations and key changes to arbitrary peers.
    """
    name = "faults/governance.json"
    yield from _rows_by_family(name)
    run = read(name)
    yield f"{len(run['failed'])} of {run['seeds']:,} schedules failed."
    yield Source(name)


@table("Model checking", "Measured")
def model_checking() -> Rows:
    """Spin searches the states of three models of the voting, with four or five members. A property holds only if
    the search has visited every state. Most variants remove a rule or add a fault, and there Spin must find a
    counterexample, at which the search ends. `spec/README.md` says what the models leave out.
    """
    name = "faults/spec.json"
    run = read(name)
    yield "variant", "attempts", "states", "depth", "seconds", "verdict", "expectation"
    for variant in run["variants"]:
        violated = variant["violated"]
        yield (
            variant["name"],
            variant["attempts"],
            f"{variant['states']:,}",
            variant["depth"],
            f"{variant['seconds']:.1f}",
            "holds" if violated is None else f'refutes "{violated}"',
            format_verdict(violated == variant["violates"]),
        )
    yield f"Spin {run['spin']}. The result file lists the steps of each counterexample."
    yield Source(name)


@table("Finding a forger", "Simulated")
def forgers() -> Rows:
    """In each round, one owner lengthens one of its means by 2 %, which only recomputing that mean can show. The voters
    together recompute a fifth of the chunks. The table counts the seeds in which an honest voter has named the owner,
    with evidence that verifies, within 20 rounds. Voters would check a vector as small as this one whole, so the lab
    switches that minimum off.

    An owner that hides the inputs of its forgery leaves no proof, because a crash looks the same. It counts as named
    once a voter warns of it, which that voter does the second time. The bar does not cover this case.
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
    yield f"The bar of 95 % of the seeds is {format_verdict(run['bars']['forger_named'])}."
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


@table("Recomputing honest means", "Simulated")
def honest_means() -> Rows:
    """Real owners average awkward updates without a network, and a voter's code recomputes every mean from its signed
    inputs. The updates have idle chunks, zeros, outliers, tiny values and peers that are far too long or late, and
    carry their errors from round to round. Empty means are checked too, but not counted. All of it runs on one machine.
    """
    name = "faults/forgeries.json"
    run = read(name)
    yield "swarm", "means", "with a scaled input", "scaled to the limit", "with a carried error", "owners named"
    for case in run["honest"]:
        counts = (case[key] for key in ("means", "with_scaled_input", "scaled", "with_carried_error"))
        yield case["name"], *(f"{count:,}" for count in counts), len(case["faults"])
    total = sum(case["means"] for case in run["honest"])
    yield f"{total:,} means in all. The bar of none in 100,000 is {format_verdict(run['bars']['no_honest_named'])}."
    yield Source(name)


@table("Killed processes", "Measured")
def kills() -> Rows:
    """While real peers train, one of their processes is killed with SIGKILL every few seconds. The test checks
    that no round ever has two results, and times how long the affected peer takes to return.
    """
    name = "faults/sigkills.json"
    run = read(name)
    yield "kills", "rounds", "failures", "median return, s", "longest, s"
    yield (
        run["kills"],
        f"{run['rounds']:,}",
        run["failed"] or "none",
        f"{run['median_return_s']:.0f}",
        f"{run['longest_return_s']:.0f}",
    )
    yield Source(name)


@table("Damage and rollback", "Measured")
def steering() -> Rows:
    """A real server and three real volunteers train 0.9 million parameters on German text. One peer negates the means
    that it computes, and later the learning rate is raised about a hundredfold. The founder repairs the run with the
    commands that the screens suggest, `run ban` and `run rollback`, and ends it with `run finish`.
    """
    name = "home/steering.json"
    run = read(name)
    loss = run["unseen_loss"]

    yield "step", "round", "loss on unseen text"
    yield "the rate begins to rise", run["fault_from_round"], ""
    yield (
        "the alarm names this base; the founder exports a little later",
        run["jump"]["round"],
        f"{loss['damaged']:.2f}",
    )
    yield "the rollback restores", run["rollback"]["round"], f"{loss['restored']:.2f}"
    yield "the run finishes", run["last_round"], f"{loss['final']:.2f}"
    yield f"{sum(run['bars'].values())} of {len(run['bars'])} checks hold."
    yield Source(name)


@table("A consortium's life", "Measured")
def consortium_life() -> Rows:
    """Three members train a tiny model with secure sums, on hosts in their own network namespaces, one behind NAT.
    They type only commands that a screen or the manual suggests. After each mishap, all three must count in rounds
    again. They admit two more members, and expel one that has sponsored the other. One member has planted two secrets
    in the text that it later withdraws.

    A secret's exposure is 10 bits if the model prefers it to all 1,023 alternatives, and averages 1.4 bits for a model
    that never saw it. The times include the start of every command, on a busy machine that runs all hosts.

    The member that withdraws is the one behind NAT. The others download the clean base that its peer has kept.
    """
    name = "consortium/life.json"
    life = read(name)
    yield "stage", "seconds"
    yield from life["seconds_by_stage"].items()

    def format_exposures(key: str) -> str:
        return " and ".join(f"{exposure['bits']:.1f}" for exposure in life[key]["exposures"])

    yield (
        f"The run went back from round {life['withdrawn_in_round']} to round {life['retrained_from_round']}, and "
        f"finished with round {life['last_round']}."
    )
    yield (
        f"The secrets' exposures were {format_exposures('extraction_before')} bits before the withdrawal, and "
        f"{format_exposures('extraction_after')} bits in the final model."
    )
    yield Source(name)


@table("Rolling back a public run", "Simulated")
def rollback() -> Rows:
    """After a rollback of the [public run](network.md#a-run-of-home-pcs), every PC must download the old weights and
    momentum. Here only one server, with 1 Gbit/s, has kept them. All figures are in minutes.
    """
    name = "home/rollback.json"
    run = read(name)
    yield "minutes until the rollback is on record", "the first PC counts again", "half of them", "all"
    yield run["record_min"], run["first_min"], run["half_min"], run["all_min"]
    yield f"{run['back']} of {run['peers']} PCs came back."
    yield Source(name)


def _format_excluded_share(groups: list[Any]) -> str:
    """Return the share of chunks that exclude the broken peer in the last round, as a range over the groups."""
    percents = [round(100 * group["without_broken"][-1] / group["chunks"]) for group in groups]
    if min(percents) == max(percents):
        return f"{percents[0]} %"
    return f"{min(percents)} to {max(percents)} %"


@table("Guards", "Simulated")
def guards() -> Rows:
    """Guards must exclude a broken peer without excluding an honest one that merely trains on another language. Real
    updates in German, Russian, Chinese and English pass through them in int8 and int2, from pythia-14m with AdamW and
    from a small new model with Muon. Each row sums up several groups of three to six peers. A `loud` update is a
    hundred times too large, and is scaled down rather than excluded. A peer that starts honestly and then sends noise
    keeps counting for many rounds.
    """
    yield (
        "updates",
        "fault",
        "rounds",
        "chunks that lost an honest peer",
        "chunks that exclude the broken peer at the end",
    )
    for optimizer, name in (("AdamW", "faults/guards-languages.json"), ("Muon", "faults/guards-muon.json")):
        groups_by_fault: dict[str | None, list[Any]] = {}
        for group in read(name)["rows"]:
            groups_by_fault.setdefault(group["fault"], []).append(group)

        for fault, groups in groups_by_fault.items():
            rounds = len(groups[0]["error"])  # The file has one error for each round.
            chunks_without_honest_peer = sum(sum(group["without_honest"]) for group in groups)
            excluded_share = _format_excluded_share(groups) if fault else ""
            yield optimizer, fault or "none", rounds, chunks_without_honest_peer, excluded_share
        yield Source(name)


@table("Limits on means", "Simulated")
def norm_limits() -> Rows:
    """Peers refuse a chunk's mean if its norm is implausibly large, and this limit must never stop an honest run. Here
    real nodes average the real updates of a tiny transformer in virtual time, while the peers and the learning rate
    change abruptly. The last column is the factor by which a typical mean would have to be too large before it is
    refused.
    """
    name = "faults/lengths.json"
    model = read(name)["models"][0]
    yield (
        "phase",
        "rounds",
        "failed attempts",
        "refused",
        "scaled down",
        "longest mean / limit",
        "a fault is refused from",
    )
    for phase in model["phases"]:
        yield (
            phase["name"],
            phase["rounds"],
            phase["failed_attempts"],
            phase["refused"],
            f"{phase['scaled']} of {phase['means']}",
            f"{phase['longest']:.2f}",
            f"x {phase['refused_from']}",
        )
    yield f"{model['parameters'] / 1e6:.1f} M parameters, {model['steps']:,} inner steps."
    yield Source(name)


@table("Wrong means", "Simulated")
def wrong_means() -> Rows:
    """In older runs without verified means, receivers check that a mean agrees with the updates that went into it,
    using inner products that the chunk's owner signs. For every honest mean of a tiny transformer's training, the
    benchmark makes several wrong ones and checks them too. An exact mean has an agreement of 1. The last two rows show
    that a moderate amount of noise goes undetected. So do some doubled means if most of a model is embeddings.
    """
    name = "faults/lengths.json"
    _, checked = read(name)["models"]
    yield "mean", "agreement", "refused"
    for fault, outcome in checked["faults"].items():
        lowest, highest = outcome["range"]
        yield fault, f"{lowest:.2f} to {highest:.2f}", f"{outcome['refused']:,} of {outcome['means']:,}"
    yield Source(name)


@table("The upload for verified means", "Simulated")
def verification_upload() -> Rows:
    """Members run the charter of `found --member` on the simulated network, once as it is and once without verification
    and fault tolerance. Every frame counts. The chunks are as many as in the real run, but shorter, and count with
    their real size. With secure sums, every member is in a country of its own. The voters draw their samples at random,
    so the table gives the standard error of the mean over the rounds.
    """
    name = "faults/verification-upload.json"
    run = read(name)
    yield "members", "updates", "MB a member and round", "verified", "added", "added in the worst round", "target"
    for case in run["cases"]:
        yield (
            case["members"],
            case["updates"],
            f"{case['unverified_bytes'] / 1e6:.1f}",
            f"{case['verified_bytes'] / 1e6:.1f}",
            f"{format_percent(case['added_share'])} ± {100 * case['standard_error']:.1f}",
            format_percent(case["max_added_share"]),
            format_verdict(case["added_share"] <= run["max_added_share"]),
        )
    first_case = run["cases"][0]
    yield (
        f"{run['parameters'] / 1e6:.0f} M parameters, and {first_case['chunks']} chunks of "
        f"{first_case['chunk_elements']:,} values in a round. "
        f"The target is {format_percent(run['max_added_share'], decimals=0)}."
    )
    yield Source(name)


@table("The time for verified means", "Measured")
def verification_time() -> Rows:
    """Whole nodes with a ledger, a disk and outer momentum average their vectors over loopback, and take turns round by
    round with release 0.10. `unverified` is this release with the settings of 0.10. `verified` also verifies its means
    and tolerates one fault, as `found --member` now chooses. The nodes share one machine, so all added computing
    lengthens the round. On real links, the added upload matters instead.
    """
    name = "faults/verification-time.json"
    run = read(name)
    yield "updates", "release", "whole round, s", "CPU seconds a peer", "times 0.10", "in each repetition"
    for case in run["cases"]:
        for engine, timed in case["engines"].items():
            ratios = ", ".join(f"{ratio:.2f}" for ratio in timed["ratios"])
            seconds = f"{timed['whole_s']:.2f}", f"{timed['cpu_s_per_peer']:.2f}"
            yield case["codec"], engine, *seconds, f"{timed['ratio']:.2f}", ratios
    verdict = format_verdict(all(run["bars"].values()))
    yield f"{run['peers']} peers with {run['mb']} MB each. The target of {run['max_ratio']} times is {verdict}."
    yield Source(name)


@table("Spot checks", "Measured")
def spot_check_power() -> Rows:
    """An audit tests whether an update really came from the sequences that its sender claims. The table gives the t
    statistic of one audit of an honest update and of a copied one, each with a standard error of about 1. The statistic
    falls as an update covers more sequences, and below about 2 a broken peer may never be identified. An update of the
    public run has 1,000 to 10,000 sequences, and no model of that size has been audited.
    """
    name = "faults/audit-power.json"
    yield "model", "parameters", "sequences in the updates", "t", "t of a copy"
    for row in read(name)["rows"]:
        sequence_counts = "; ".join(f"{count:,}" for count in row["sequences"])
        t_statistics = "; ".join(f"{t:,}" for t in row["t"])
        yield row["model"], f"{row['parameters'] / 1e6:.1f} M", sequence_counts, t_statistics, row["t_of_a_copy"]
    yield Source(name)


@table("The cost of audits", "Measured")
def spot_check_costs() -> Rows:
    """A server and four real CPU trainers train a tiny model until there have been four audits and a verdict. The table
    compares the audits' bytes with those of updates and results, and their time with that of all trainers. A server's
    first two audits are outside its budget, which matters only in a run as short as this one.
    """
    name = "faults/audits.json"
    run = read(name)
    share_of_first_two = run["first_two_audits_s"] / run["trainers_s"]
    yield "rounds", "audits", "trainers checked", "bytes", "time", "time with the first two audits"
    yield (
        run["rounds"],
        len(run["t"]),  # Each check gives one t statistic.
        run["checked_on_the_page"],
        format_percent(run["bytes_share"]),
        format_percent(run["time_share"]),
        format_percent(run["time_share"] + share_of_first_two),
    )
    yield Source(name)
