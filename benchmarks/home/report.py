"""Formats the result of `tapestry bench home` as a table and as a plot.

`figures.py` defines the figures, and their targets, which are called *bars*. A *rough* run, which has unequal links and
broken PCs, shows other figures than a plain one.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from rich.table import Table

from benchmarks.home.day import DAY_S, HOUR_S, MAX_DOWNLOADING, MINUTE_S, Host, hosts, outages
from benchmarks.home.figures import Document
from benchmarks.report import render_png, table
from peers.terminal.figures import format_count, format_size

_SHOWN_ERRORS = 5
_ON_COLOUR = "#c9ced6"
_COUNTED_COLOUR = "#0072b2"
_OUTAGE_COLOUR = "#d55e00"
VERDICTS = {True: "met", False: "missed", None: "not judged"}


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _minutes(seconds: float) -> str:
    return f"{seconds / 60:.1f} min"


FIGURES: dict[str, tuple[str, Callable[[Any], str]]] = {
    "forks": ("forks", str),
    "compute_share": ("time in which joined GPUs compute", _percent),
    "counted_share": ("tokens that count", _percent),
    "newcomer_s": ("longest wait of a newcomer", _minutes),
    "return_s": ("longest wait of the night PCs", _minutes),
    "outage_pause_s": ("longest pause without the server", _minutes),
    "errors": ("errors of peers", lambda errors: str(len(errors or ()))),
    "decay_day": ("the rate begins to decay, extrapolated", lambda day: f"day {day:,.1f}"),
    "never_counted": ("PCs that were never counted", str),
    "rounds": ("rounds with updates", str),
    "on_time_share": ("rounds that are on time", _percent),
    "full_rounds": ("rounds in a row on time, with all PCs", str),
    "longest_pause_s": ("longest pause", _minutes),
    "largest_owner_share": ("largest owner's chunks, median round", _percent),
    "peak_owner_share": ("largest owner's chunks, worst round", _percent),
    "leader_bytes_per_round": ("the leader's coordination, a round", format_size),
    "busiest_bytes_per_round": ("any machine's coordination, worst round", format_size),
    "sent_bytes_per_day": ("a PC's upload, a day", format_size),
    "dht_bytes_per_day": ("of that, for the DHT", format_size),
    "server_bytes_per_day": ("the server's upload, a day", format_size),
    "disk_bytes_per_day": ("a PC's growth on disk, a day", format_size),
    "other_disk_bytes_per_day": ("the same if it owns no chunks", format_size),
    "owner_disk_bytes_per_day": ("the same if it owns chunks", format_size),
    "written_bytes_per_day": ("a PC's disk writes, a day", format_size),
    "non_voter_written_bytes_per_day": ("the same if it does not vote", format_size),
}
"""The title and the formatter of each field of the result."""
ROUGH_FIGURES: dict[str, tuple[str, Callable[[Any], str]]] = {
    **{name: FIGURES[name] for name in ("forks", "longest_pause_s")},
    "counted_share": ("honest tokens that count", _percent),
    "honest_named": ("honest PCs that were named", str),
    "broken_named_s": ("longest time a broken PC went unnamed", _minutes),
    "broken_unnamed": ("broken PCs that were never named", str),
    "unearned_credit_share": ("credit that is unearned", _percent),
    "checked_credit_share": ("credit that is checked", _percent),
    "audit_share": ("GPU work for spot checks, beside that with credit", _percent),
    "outage_arrival_s": ("longest wait with a server dead", _minutes),
    "late_arrivals": ("arriving PCs that missed that bar", str),
    **{name: FIGURES[name] for name in ("errors", "decay_day", "rounds", "on_time_share", "server_bytes_per_day")},
}


def format_figure(name: str, value: object) -> str:
    """Format the value of a figure for the table."""
    if value is None:
        return "-"
    _, format_value = (FIGURES | ROUGH_FIGURES)[name]
    return format_value(value)


def title(document: Document) -> str:
    """Describe the simulated run in one line."""
    setup = document.setup
    pace = f"rounds of {document.round_seconds:g} s" if document.round_seconds else "rounds by steps"
    text = (
        f"{document.parameters:,} parameters, {pace}; {setup.peers} PCs at {setup.up_mbit:g}/{setup.down_mbit:g} "
        f"Mbit/s, {100 * setup.nat_share:.0f} % behind NAT; {format_count(setup.servers, 'server')}"
    )
    return f"{text}; rough" if setup.rough else text


def lines(document: Document) -> list[str | Table]:
    """Return the heading, the table of figures and the notes below it."""
    bars = {bar.name: bar for bar in document.bars}
    figures = ROUGH_FIGURES if document.setup.rough else FIGURES
    rows: list[list[str]] = []
    for name, (figure_title, _) in figures.items():
        row = [figure_title, format_figure(name, getattr(document, name))]
        if name in bars:
            row += [format_figure(name, bars[name].limit), VERDICTS[bars[name].met]]
        rows.append(row)
    heading = f"{24 * document.setup.days:.1f} simulated hours: {title(document)}"
    return [heading, table(("figure", "value", "bar", "verdict"), rows), *_notes(document)]


def _notes(document: Document) -> list[str]:
    setup = document.setup
    notes: list[str] = []
    size = document.swarm_size
    if size is not None:
        pcs = f"{size.pcs.mean:,g} on average, {size.pcs.peak:,g} at the peak"
        gpus = f"{size.gpus.mean:,g} and {size.gpus.peak:,g}"
        notes.append(f"PCs on at once: {pcs}; in gaming GPUs, {gpus}")
    notes += [f"error: {error}" for error in document.errors[:_SHOWN_ERRORS]]
    for case in document.cases:
        if case.broken_s is not None:
            named = "never named" if case.named_s is None else f"named after {_minutes(case.named_s - case.broken_s)}"
            notes.append(f"broken machine {case.host} ({case.fault}): {named}")

    if setup.starts_with_state:
        notes.append(f"above {MAX_DOWNLOADING} PCs, all hold the first state from the start, and stay on by day")
    elif any(bar.met is None for bar in document.bars):
        days = 0.25 if setup.rough else 0.2
        notes.append(f"a bar is not judged if its event is missing or not over: --days {days} has every kind of event")

    if setup.days < 1:
        if setup.rough:
            notes.append("the bars are set for a whole day, and that of the decay needs one")
        elif setup.starts_with_state:
            notes.append("the bars of the disk need a whole day")
        else:
            notes.append("the bars of the disk and of the decay need a whole day")
    return notes


def plot(document: Document, machines: Sequence[Host] = ()) -> bytes:
    """Plot how many PCs are on and how many count, and the time from round to round. Return the picture as PNG.

    `machines` are those that were played, unless the document's setup has drawn them.
    """
    draw = partial(_draw, machines=machines or hosts(document.setup))
    return render_png(draw, document, (8.4, 5.2), dpi=130)


def _draw(figure: Any, document: Document, machines: Sequence[Host]) -> None:
    setup = document.setup
    times_T = np.linspace(0, setup.days * DAY_S, 2000)
    pcs_on_T = np.zeros(times_T.size, int)
    for host in machines:
        if host.kind != "server":
            for stay in host.stays:
                pcs_on_T += (stay.from_s <= times_T) & (times_T < stay.to_s)

    hours = [sample.at_s / HOUR_S for sample in document.samples]
    dots = {"color": _COUNTED_COLOUR, "marker": ".", "markersize": 4, "linestyle": ""}
    pcs, pauses = figure.subplots(2, 1, sharex=True, height_ratios=(2, 1))
    pcs.fill_between(times_T / HOUR_S, pcs_on_T, color=_ON_COLOUR, linewidth=0, label="switched on")
    pcs.plot(hours, [sample.counted for sample in document.samples], label="counted in a round", **dots)
    pauses.plot(hours[1:], [sample.pause_s / MINUTE_S for sample in document.samples[1:]], **dots)
    for number, (from_s, to_s) in enumerate(outages(setup)):
        for axes in (pcs, pauses):
            label = "server off" if axes is pcs and number == 0 else None
            axes.axvspan(from_s / HOUR_S, to_s / HOUR_S, color=_OUTAGE_COLOUR, alpha=0.15, linewidth=0, label=label)

    pcs.set_title(title(document), fontsize=10)
    pcs.set(ylabel="PCs", ylim=(0, None), xlim=(0, 24 * setup.days))
    pcs.yaxis.get_major_locator().set_params(integer=True, nbins=10, steps=None)
    pauses.set(xlabel="simulated hours", ylabel="minutes a round", ylim=(0, 1.1 * pauses.get_ylim()[1]))
    figure.legend(loc="outside lower center", ncols=3)
