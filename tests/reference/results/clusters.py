"""Result tables on clusters and large models. Each docstring is printed with its table, as `table.py` explains."""

from typing import Any

from benchmarks.home.consortium.report import FIGURES, STALLS, format_figure
from tests.reference.results.table import Rows, Source, format_percent, format_verdict, list_results, read, table

_LOSS_TOLERANCE_BY_MODEL = {"Llama in float32": 1e-5, "Qwen3-MoE": 1e-3}


def _format_loss_change(loss_ratio: float) -> str:
    return f"{100 * (loss_ratio - 1):+.1f} %"


def _compare_with_transformers(titan_cases: list[Any]) -> Rows:
    """Yield a row for each model, with the largest difference between torchtitan's loss and that of transformers."""
    for model, tolerance in _LOSS_TOLERANCE_BY_MODEL.items():
        differences = []
        for case in titan_cases:
            if case["bar"] == tolerance:  # A case's tolerance identifies its model.
                differences.append(case["untrained"]["loss_difference"])
                differences.append(case["after_3_steps"]["loss_difference"])
        yield f"torchtitan's loss against transformers', {model}", f"{tolerance:.0e} at most", f"{max(differences):.1e}"


@table("Clusters in a run", "Measured")
def cluster_checks() -> Rows:
    """Four members train a tiny model under secure aggregation, three of them through gateways to jobs that use FSDP,
    tensor parallelism or both. The jobs run on CPUs in network namespaces without a route to the outside, so **no real
    cluster was involved**. Further runs requeue a job, apply guards to contiguous fragments, and kill real ranks and
    gateways beside a scripted node. torchtitan is tested against a scripted gateway with FSDP, HSDP, and tensor,
    pipeline and expert parallelism. These runs use `spmd_backend=partial_dtensor`. Context parallelism is untested,
    and so is expert parallelism with the default backend.

    Jobs that miss rounds [cost more loss](../../explanations/decisions.md#treat-a-cluster-as-one-peer).
    """
    yield "check", "target", "measured"

    quality = read("cluster/quality.json")
    folder_bytes = quality["clusters"]["folder_bytes_per_parameter"]
    yield "rounds with one digest", 20, quality["clusters"]["rounds_with_one_digest"]
    yield "loss against four built-in trainers, one run", "+1 % at most", _format_loss_change(quality["loss_ratio"])
    yield "folder traffic a round, bytes a parameter", "10 at most", f"{folder_bytes:.1f}"

    requeue = read("cluster/requeue.json")
    rounds_without_job = requeue["seat_and_voters_without_a_job"]
    rounds_in_roster = sum(is_in_roster for is_in_roster, _voters in rounds_without_job)
    yield "rounds between two jobs in which the gateway is a participant", len(rounds_without_job), rounds_in_roster
    waited_rounds = max(requeue["rounds_until_counted"])
    yield "rounds until a new job counts", "2 at most", f"{waited_rounds}, {format_verdict(waited_rounds <= 2)}"

    fragments = read("cluster/fragments.json")
    yield "chunks of contiguous updates that guards accept", fragments["chunks_given"], fragments["chunks_counted"]

    titan = read("cluster/titan.json")
    yield f"sequences that {len(titan['restarts']['jobs'])} torchtitan jobs repeat", 0, titan["restarts"]["repeated"]

    kills = read("cluster/kills.json")
    fault_count = kills["torn_updates"] + kills["steps_counted_twice"]
    yield f"torn updates and repeated steps in {sum(kills['kills'].values())} kills", 0, fault_count

    titan_cases = list(titan["cases"].values())
    exact_cases = [case for case in titan_cases if case["is_bit_exact"]]
    yield "torchtitan jobs with bit-exact hand-overs", len(titan_cases), len(exact_cases)
    yield from _compare_with_transformers(titan_cases)

    for stem in ("quality", "requeue", "fragments", "kills", "titan"):
        yield Source(f"cluster/{stem}.json")


def _cite_consortium(name: str) -> Source:
    """Return a result file of `bench home --members` as a source, with the command that reproduces it."""
    setup = read(name)["consortium"]
    command = f"tapestry bench home --members {setup['members']} --secure --parameters {setup['parameters'] / 1e9:g}B"
    for option in ("rounds", "days"):
        if setup[option]:
            command += f" --{option} {setup[option]:g}"
    command += f" --rules {setup['rules']}"
    if setup["failure_share"]:
        command += f" --failure-share {setup['failure_share']:g}"
    return Source(name, command)


def _format_judged_figure(run: Any, field: str) -> str:
    """Return a figure of a simulated consortium, with its target if it has missed that."""
    figure = format_figure(field, run[field])
    for target in run["bars"]:
        if target["name"] == field and target["met"] is False:
            return f"{figure}, **missed** {format_figure(field, target['limit'])}"
    return figure


def _compare_consortia(cases: tuple[str, ...]) -> Rows:
    """Yield a table with a row for each figure, and a column for each of these cases under each kind of rules."""
    names = [name for case in cases for name in list_results(f"consortium/*/{case}/home.json")]
    runs = [read(name) for name in names]
    setups = [run["consortium"] for run in runs]

    yield "rules", *(setup["rules"] for setup in setups)
    yield "gateway and job", *("0.11" if name.startswith("consortium/0.11/") else "today" for name in names)
    yield "parameters", *(f"{setup['parameters'] / 1e9:g} B" for setup in setups)
    yield "members", *(setup["members"] for setup in setups)
    for field, (title, _) in FIGURES.items():
        yield title, *(_format_judged_figure(run, field) for run in runs)
    for activity, title in ({"computing": "computing"} | STALLS).items():
        yield f"jobs' time: {title}", *(format_percent(run["job_time_shares"][activity]) for run in runs)
    for name in names:
        yield _cite_consortium(name)


@table("A consortium of clusters", "Simulated")
def consortium() -> Rows:
    """Five members in five countries train under the charter of `tapestry found --secure`. Their nodes, their gateways
    and the jobs' side of the shared folder are the real code, in virtual time and on a small vector. Tapestry should
    cost at most 5 % of the tokens that the same jobs would train on alone, with no more steps in a pass than release
    0.10 planned. The 70 B model is dense, with jobs of 64 GPUs at 400 TFLOP/s. The 235 B model has 22 B active
    parameters, and jobs of 256 GPUs at 250 TFLOP/s. The rules `0.10` have that release's 16-bit sums, waiting jobs and
    steps, but today's verified means and tolerated fault. The gateway and job of 0.11 were simulated from an earlier
    commit (`make lab NAME=members_baseline`).

    **All rates are assumptions,** which were fixed before the gateway was tuned:

    | what | assumption |
    | --- | --- |
    | members | 0.8 to 1.2 times the stated speed, with constant steps; links of 6 to 14 Gbit/s without loss |
    | shared folder | 2 GB/s for all reads and writes of the gateway, the job and its checkpoints together |
    | jobs | a limit of four hours, ten minutes in the queue, two minutes to start up, and no crashes |
    | checkpoints | 12 bytes a parameter, read at each start, written hourly in the background and directly at the end |
    | a job's end | it is warned 750 s before its limit at 70 B, stops training, and frees its GPUs when it is done |
    | ranks | they copy 100 GB/s to host memory together, and each order stops them for another 50 ms |
    | gateway | it converts 1 GB/s, and goes through the model at that rate twice to check each new job |
    | scores | each takes a third of a step, and every job has held-out text |
    | node | four busy cores, at the measured cost of small nodes for each parameter; a disk of 2 GB/s |

    A step counts by one fragment's share for each committed update that holds it, so steps that are thrown away do not
    count. Those that a gateway or node still holds at the end do. The jobs alone have the same starts and checkpoints,
    and lose no step. Each member's job ends and restarts once, at different times. The result needs jobs that
    [leave](../../guides/clusters.md#leave-before-the-time-limit) and a short queue: one that is killed also loses half
    a pass, which is 6 % of four hours at 70 B.

    A pass at 70 B has slightly more steps than planned, because jobs hardly stall and some rounds wait for one that
    starts. At 235 B, such short jobs and so slow a folder do not suit five members. A restart keeps each out of the
    sums for two hours, so rounds stop while fewer than three contribute. That run has under three passes, and its cost
    is only a rough figure.
    """
    yield from _compare_consortia(("70b", "235b"))


@table("Large and failing consortia", "Simulated")
def large_consortia() -> Rows:
    """With 30 members, each node loses power in 2 % of the rounds, at a random moment of the all-reduce, and restarts
    from its disk. At most 10 % of all uploaded bytes should then be *repeated*, which means that they belong to updates
    that were sent again or in vain. The run of 64 members has no such failures, and should commit its rounds.

    These runs have few rounds and no job ends in them, so their shares are rough. A node's death loses all steps that
    its job has not handed over. Each member owns only one of the simulated chunks, which overstates the time of an
    all-reduce after a member has left.
    """
    yield from _compare_consortia(("failures", "large"))


@table("The node of a large model", "Measured and predicted")
def large_nodes() -> Rows:
    """Two real nodes, with guards and ledger, average noise from stand-in trainers, so these figures leave out the
    gateway's own process. They should be within 20 % of `doctor`'s prediction, and the event loop should take at most 3
    ns per parameter. `doctor` predicts CPU time, while the rounds here also waited for the disk of the peer with
    vectors in files. Its factor for such peers was fitted to this machine. Figures that `doctor` gives for larger
    models are extrapolations.
    """
    large_model = read("cluster/nodes.json")
    tiny_chunks = read("cluster/chunks.json")

    yield "vectors in", "peak memory, GB", "predicted", "CPU seconds a round", "predicted", "event loop, ns a parameter"
    for peer in large_model["peers"]:
        sizes = [f"{peer[key] / 1e9:.2f}" for key in ("peak_bytes", "predicted_bytes")]
        times = [f"{peer[key]:.1f}" for key in ("round_cpu_s", "predicted_cpu_s", "loop_ns_per_parameter")]
        yield peer["vectors_in"], *sizes, *times

    durations_s = [timing["seconds"] for timing in large_model["rounds"]]
    yield (
        f"With {large_model['parameters']:,} parameters in {large_model['fragments']} fragments, "
        f"{len(durations_s)} rounds each took {min(durations_s):.0f} to {max(durations_s):.0f} s."
    )
    stall_s = max(timing["stall_s"] for timing in tiny_chunks["rounds"])
    yield f"In rounds of {tiny_chunks['chunks']:,} tiny chunks, the event loop's longest stall was {stall_s:.2f} s."
    yield Source("cluster/nodes.json")
    yield Source("cluster/chunks.json")
