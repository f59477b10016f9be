"""Formats the result of `tapestry bench home --members` as a table. `figures.py` defines the figures and their bars."""

from collections.abc import Callable
from typing import Any

from rich.table import Table

from benchmarks.home.consortium.figures import Activity, ConsortiumDocument
from benchmarks.home.report import VERDICTS
from benchmarks.report import table

_SHOWN_ERRORS = 5


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _seconds(seconds: float) -> str:
    return f"{seconds:,.0f} s"


FIGURES: dict[str, tuple[str, Callable[[Any], str]]] = {
    "tokens_per_gpu_hour": ("counted tokens per allocated GPU hour", lambda tokens: f"{tokens:,.0f}"),
    "tokens_per_gpu_hour_alone": ("the same jobs without Tapestry", lambda tokens: f"{tokens:,.0f}"),
    "token_cost": ("tokens that Tapestry costs", _percent),
    "counted_share": ("trained tokens that count", _percent),
    "open_share": ("trained tokens still on their way at the end, which count", _percent),
    "passes": ("passes", lambda passes: f"{passes:.1f}"),
    "steps_per_pass": ("steps in a pass", lambda steps: f"{steps:,.0f}"),
    "repeated_upload_share": ("uploaded bytes that are repeated", _percent),
    "repeated_update_share": ("the same among the bytes of updates", _percent),
    "rounds": ("rounds with updates", str),
    "mean_contributors": ("members that a round counts", str),
    "mean_round_s": ("time of a round", _seconds),
    "median_reduce_s": ("time of an all-reduce", _seconds),
    "longest_pause_s": ("longest pause", _seconds),
    "failed_sums": ("failed sums", str),
    "lost_updates": ("dropped updates", str),
    "failures": ("nodes that died", str),
    "requeues": ("requeued jobs", str),
    "forks": ("forks", str),
    "errors": ("errors of peers", lambda errors: str(len(errors or ()))),
}
"""The title and the formatter of each field of the result."""
STALLS: dict[Activity, str] = {
    "starting": "starting up and reading their checkpoint",
    "checkpointing": "writing checkpoints",
    "loading": "loading the Shared Base and being checked",
    "exchanging": "exchanging fragments",
    "waiting": "waiting for a round or the gateway",
    "scoring": "scoring later bases",
    "leaving": "handing their last steps over",
    "no_gateway": "without a gateway",
}
"""The title of each activity in which a job does not compute."""


def format_figure(name: str, value: object) -> str:
    """Format the value of a figure for the table."""
    _, format_value = FIGURES[name]
    return "-" if value is None else format_value(value)


def lines(document: ConsortiumDocument) -> list[str | Table]:
    """Return the heading, the table of figures and the notes below it."""
    bars = {bar.name: bar for bar in document.bars}
    rows: list[list[str]] = []
    for name, (title, _) in FIGURES.items():
        row = [title, format_figure(name, getattr(document, name))]
        if name in bars:
            row += [format_figure(name, bars[name].limit), VERDICTS[bars[name].met]]
        rows.append(row)
    return [*_heading(document), table(("figure", "value", "bar", "verdict"), rows), *_notes(document)]


def _heading(document: ConsortiumDocument) -> list[str]:
    setup = document.consortium
    plan = document.plan
    pace = f"rounds of {document.round_seconds:g} s" if document.round_seconds else "rounds by steps"
    sums = f"one byte in groups of up to {plan.group_size}" if plan.group_size else "16 bits"
    jobs = "jobs wait" if plan.waits else "jobs continue"
    return [
        f"{24 * document.setup.days:.1f} simulated hours: {setup.parameters:,} parameters; {setup.members} members "
        f"with about {setup.tflops:,g} TFLOP/s and {setup.link_mbit:,g} Mbit/s",
        f"planned: {plan.inner_steps:,} steps of {plan.step_s:.3g} s in a pass of {plan.fragments} rounds; "
        f"{pace}; sums of {sums}; {jobs}",
    ]


def _notes(document: ConsortiumDocument) -> list[str]:
    shares = document.job_time_shares
    notes = [f"{_percent(shares[name])} of the jobs' time: {title}" for name, title in STALLS.items() if shares[name]]
    notes.insert(0, f"{_percent(shares['computing'])} of the jobs' time: computing")
    notes += [f"error: {error}" for error in document.errors[:_SHOWN_ERRORS]]
    if document.consortium.failure_share:
        notes.append("the bars on tokens and on steps are for runs without --failure-share")
    elif any(bar.name == "token_cost" and bar.met is None for bar in document.bars):
        notes.append("the cost in tokens needs three passes and a requeue of every job: leave out --rounds and --days")
    notes.append("the rates of nodes, gateways and folders are assumptions: no real cluster has run a gateway")
    return notes
