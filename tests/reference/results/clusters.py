"""The result table on clusters. Its docstring is printed with it, as `table.py` explains."""

from benchmarks.home.consortium.report import FIGURES, STALLS, format_figure
from tests.reference.results.table import Rows, Source, format_percent, read, table

_TITLE_BY_CASE = {"70b": "70 B", "235b": "235 B", "failures": "70 B, failing nodes"}
_FIELDS = (
    "token_cost",
    "counted_share",
    "open_share",
    "passes",
    "steps_per_pass",
    "mean_contributors",
    "mean_round_s",
    "longest_pause_s",
    "failures",
    "requeues",
    "failed_sums",
    "forks",
)


@table("A consortium of clusters", "Simulated")
def consortium() -> Rows:
    """Members train under the charter of `tapestry found --secure`, and Tapestry's *cost* is the share of tokens that
    they lose against the same jobs alone. Their nodes, their gateways and the jobs' side of the shared folder are the
    real code, in virtual time and on a small vector. The 70 B model is dense, with jobs of 64 GPUs at 400 TFLOP/s. The
    235 B model has 22 B active parameters, and jobs of 256 GPUs at 250 TFLOP/s. In a *pass*, every fragment of the
    model is averaged once. **No real cluster has run Tapestry, and all rates below are assumptions.**

    With five members, each member's job ends and restarts once, at different times. The result needs jobs that
    [leave](../../guides/clusters.md#leave-before-the-time-limit) and a short queue: one that is killed also loses half
    a pass, which is 6 % of four hours at 70 B. At 235 B, such short jobs and so slow a folder do not suit five members.
    A restart keeps each out of the sums for two hours, so rounds stop while fewer than three contribute.

    In the last column, each node loses power in 2 % of the rounds and restarts from its disk, which loses all steps
    that its job has not handed over. This run and that of 235 B have few passes, so their costs are only rough.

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
    """
    names = [f"consortium/today/{case}/home.json" for case in _TITLE_BY_CASE]
    runs = [read(name) for name in names]

    yield "figure", *_TITLE_BY_CASE.values()
    yield "members", *(run["consortium"]["members"] for run in runs)
    for field in _FIELDS:
        title, _ = FIGURES[field]
        yield title, *(format_figure(field, run[field]) for run in runs)
    for activity, title in ({"computing": "computing"} | STALLS).items():
        shares = [run["job_time_shares"][activity] for run in runs]
        if max(shares) >= 0.001:
            yield f"jobs' time: {title}", *map(format_percent, shares)
    for name in names:
        yield Source(name, "make lab NAME=members")
