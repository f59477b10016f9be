"""The plot of `tapestry bench home`: PCs that are on and that count, and the time from round to round."""

import io

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from benchmarks.home.day import DAY_S, HOUR_S, MINUTE_S, hosts, outages
from benchmarks.home.figures import Document
from benchmarks.home.report import title
from benchmarks.report import STYLE

_ON, _COUNTED, _OUTAGE = "#c9ced6", "#0072b2", "#d55e00"


def draw(document: Document) -> bytes:
    """The plot as PNG."""
    setup = document.setup
    times_T = np.linspace(0, setup.days * DAY_S, 2000)
    on_T = sum((stay.from_s <= times_T) & (times_T < stay.to_s) for pc in hosts(setup)[1:] for stay in pc.stays)
    hours = [sample.at_s / HOUR_S for sample in document.samples]
    dots = {"color": _COUNTED, "marker": ".", "markersize": 4, "linestyle": ""}
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(8.4, 5.2), layout="constrained")
        pcs, pauses = figure.subplots(2, 1, sharex=True, height_ratios=(2, 1))
        pcs.fill_between(times_T / HOUR_S, on_T, color=_ON, linewidth=0, label="switched on")
        pcs.plot(hours, [sample.counted for sample in document.samples], label="counted in a round", **dots)
        pauses.plot(hours[1:], [sample.pause_s / MINUTE_S for sample in document.samples[1:]], **dots)
        for number, (from_s, to_s) in enumerate(outages(setup)):
            for axes in (pcs, pauses):
                label = "server off" if axes is pcs and not number else None
                axes.axvspan(from_s / HOUR_S, to_s / HOUR_S, color=_OUTAGE, alpha=0.15, linewidth=0, label=label)
        pcs.set_title(title(document), fontsize=10)
        pcs.set(ylabel="PCs", ylim=(0, None), xlim=(0, 24 * setup.days))
        pcs.yaxis.set_major_locator(MaxNLocator(integer=True))
        pauses.set(xlabel="simulated hours", ylabel="minutes a round", ylim=(0, 1.1 * pauses.get_ylim()[1]))
        figure.legend(loc="outside lower center", ncols=3)
        out = io.BytesIO()
        figure.savefig(out, format="png", dpi=130, metadata={"Software": None})
    return out.getvalue()
