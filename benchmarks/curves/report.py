"""The document of `tapestry bench curves`: its comparisons, its tables and its plot.

Every difference is from a float32 training with the same seed, so with the same initial weights and batches.
"""

import math
from collections.abc import Sequence
from statistics import mean
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from rich.table import Table

from benchmarks import report
from benchmarks.curves.setup import BAR_PERCENT, NUDGED, REFERENCE, Pacing, Point, Setup, Variant
from benchmarks.harness import UNKNOWN, Machine
from swarm.charter.sizes import part_bytes, result_bytes

_ALIKE = 1e-5
"""Relative difference between equal trainings on processors of different kinds."""
_SPREAD = "#eef0f2"
# Okabe and Ito's hues, which the colour-blind can tell apart. A codec without feedback has a dashed line.
_HUES = {"float32": report.INK, "bfloat16": "#009e73", "int8": "#0072b2", "int4": "#d55e00", "int2": "#cc79a7"}
_LINEAR_PERCENT = 0.1
"""Smaller differences are drawn to scale and larger ones by their logarithm, so that the bars fit in."""
_TICKS_PERCENT = (0.05, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0)


class Curve(msgspec.Struct, frozen=True, kw_only=True):
    """One training."""

    variant: str
    seed: int
    points: tuple[Point, ...]
    cpu_s: float
    """User and system seconds of the run."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """One way of sending, over all seeds in order; losses are held-out bits per byte after the last round."""

    variant: Variant
    bytes_per_element: float
    bits_per_byte: tuple[float, ...]
    difference_percent: tuple[float, ...]
    """Difference from float32 with the same seed; positive is worse."""
    mean_difference_percent: float
    worst_difference_percent: float
    """The difference farthest from zero, with its sign."""
    bar_percent: float | None
    """Largest difference that any seed may have; None: no bar for this variant."""


class Paced(msgspec.Struct, frozen=True, kw_only=True):
    """Results of one way, over all seeds."""

    name: str
    peers: int
    bytes_per_parameter: float
    """Sent by a peer in each phase."""
    bits_per_byte: float
    """Held-out, after the last round; the mean of the seeds."""
    change_percent: float
    """Difference from the baseline of its kind; positive is worse."""
    spread_percent: float
    """Between the seeds' changes."""


class Document(msgspec.Struct, frozen=True, kw_only=True):
    commit: str = UNKNOWN
    """Several commits, with commas between, in a file that joins several runs."""
    commit_note: str | msgspec.UnsetType = msgspec.UNSET
    """Set where commits were looked up afterwards."""
    machine: Machine
    command: str
    rounds: int
    seeds: tuple[int, ...]
    parameters: int
    setup: Setup
    corpus: str
    float32_spread_percent: float
    """Difference between float32's best and worst seed, in per cent of their mean."""
    nudge_percent: float
    """Largest effect of one unit in the last place of one update. Smaller differences mean nothing."""
    results: tuple[Result, ...]
    curves: tuple[Curve, ...]
    variants: tuple[Paced, ...] = ()
    """Ways to time rounds, broken or missing peers, and a larger model."""


def merge_documents(before: Document, now: Document) -> Document:
    """Adds results of an earlier document: rows with other names, and codecs if float32 has the same losses in both."""
    named = {one.name for one in now.variants}
    variants = (*(one for one in before.variants if one.name not in named), *now.variants)
    commit = ", ".join(dict.fromkeys([*before.commit.split(", "), now.commit]))
    if not now.results:
        return replace(before, commit=commit, variants=variants)
    old, new = final_losses(before.curves, REFERENCE), final_losses(now.curves, REFERENCE)
    if old.keys() != new.keys() or not all(math.isclose(old[seed], new[seed], rel_tol=_ALIKE) for seed in new):
        return replace(now, commit=now.commit if variants == now.variants else commit, variants=variants)
    named = {one.variant.name for one in now.results}
    curves = (*now.curves, *(one for one in before.curves if one.variant not in named))
    results = (*now.results, *(one for one in before.results if one.variant.name not in named))
    return replace(
        before,
        commit=now.commit if (curves, variants) == (now.curves, now.variants) else commit,
        machine=now.machine,
        results=tuple(compare_with_float32(one.variant, curves, one.bytes_per_element) for one in results),
        curves=curves,
        variants=variants,
    )


def compare_with_float32(variant: Variant, curves: Sequence[Curve], sent_bytes: float) -> Result:
    """Compares one variant's final losses with float32's; `curves` holds both, each with the same seeds."""
    final = final_losses(curves, variant.name)
    reference = final_losses(curves, REFERENCE)
    assert final.keys() == reference.keys(), (final, reference)
    losses = tuple(final[seed] for seed in sorted(final))
    differences = tuple(report.changes_percent(losses, (reference[seed] for seed in sorted(final))))
    return Result(
        variant=variant,
        bytes_per_element=sent_bytes,
        bits_per_byte=losses,
        difference_percent=differences,
        mean_difference_percent=mean(differences),
        worst_difference_percent=max(differences, key=abs),
        bar_percent=BAR_PERCENT.get(variant.name),
    )


def compare_with_baseline(ways: Sequence[Variant | Pacing], curves: Sequence[Curve], languages: int) -> list[Paced]:
    """A row for each way. Timings are compared with the better of those that wait, and variants with the first."""
    losses = {way.name: list(final_losses(curves, way.name).values()) for way in ways}
    waiting = (losses[way.name] for way in ways if isinstance(way, Pacing) and way.waits)
    baseline, rows = min(waiting, key=mean, default=losses[ways[0].name]), list[Paced]()
    for way in ways:
        peers, sent_bytes, changes = languages, 4.0, report.changes_percent(losses[way.name], baseline)
        if isinstance(way, Variant):
            peers = way.peers or languages
            sent_bytes = 2 * bytes_per_element(way) * (1 - 1 / peers)
        rows.append(
            Paced(
                name=way.name,
                peers=peers,
                bytes_per_parameter=sent_bytes,
                bits_per_byte=mean(losses[way.name]),
                change_percent=mean(changes),
                spread_percent=max(changes) - min(changes),
            )
        )
    return rows


def bytes_per_element(variant: Variant) -> float:
    """The mean of updates and results."""
    return (part_bytes(variant.reduce()) + result_bytes(variant.reduce())) / 2


def final_losses(curves: Sequence[Curve], variant: str) -> dict[int, float]:
    """The last loss of a variant's curves, by seed."""
    return {curve.seed: curve.points[-1][1] for curve in curves if curve.variant == variant}


def spread_percent(losses: Sequence[float]) -> float:
    """Greatest minus least, in per cent of the mean."""
    return 100 * (max(losses) - min(losses)) / mean(losses) if losses else 0.0


def nudge_percent(results: Sequence[Result]) -> float:
    return next((abs(one.worst_difference_percent) for one in results if one.variant.name == NUDGED), 0.0)


def tables(document: Document) -> list[Table]:
    """One for the ways of sending, and one for timings and faults, if they have rows. They fit 100 characters."""
    sending = report.table(
        ("sent as", "bytes each", "bits per byte, by seed", "mean %", "worst %", "bar"),
        map(_cells, document.results),
        title=f"held-out bits per byte after {document.rounds} rounds, paired with float32",
        caption=(
            f"float32 differs by {document.float32_spread_percent:.2f} % between seeds, "
            f"and by up to {document.nudge_percent:.1g} % after a change of one unit in the last place"
        ),
    )
    others = report.table(
        ("way", "bits per byte", "change %", "between seeds %"),
        (
            (one.name, f"{one.bits_per_byte:.4f}", f"{one.change_percent:+.2f}", f"{one.spread_percent:.2f}")
            for one in document.variants
        ),
        title="held-out bits per byte at equal inner steps, beside the baseline (+0.00) of each kind",
    )
    return [one for one in (sending, others) if one.row_count]


def _cells(one: Result) -> tuple[str, ...]:
    name, worst, bar = one.variant.name, one.worst_difference_percent, one.bar_percent
    differences = ("", "") if name == REFERENCE else (f"{one.mean_difference_percent:+.3f}", f"{worst:+.3f}")
    verdict = "" if bar is None else f"{bar} {'kept' if abs(worst) <= bar else 'MISSED'}"
    losses = "  ".join(f"{loss:.4f}" for loss in one.bits_per_byte)
    return name, f"{one.bytes_per_element:.3f}", losses, *differences, verdict


def plot(document: Document) -> bytes:
    """The curves as PNG.

    Above: each curve, as the mean of its seeds; curves may overlap on this scale. Below: the paired difference from
    float32, a thin line for each seed and a thick one for the mean.

    The light band is float32's spread around its mean, from the best seed to the worst. The dark band is the effect of
    one unit in the last place of one update: the largest difference so far in any seed.
    """
    return report.render_png(_draw, document, (7.2, 7.6), dpi=160)


def _draw(figure: Any, document: Document) -> None:
    above, below = figure.subplots(2, 1, sharex=True, height_ratios=(1, 1.25))
    rounds, reference_SR = _losses(document, REFERENCE)
    reach_R = np.abs(100 * (_losses(document, NUDGED)[1] / reference_SR - 1)).max(0)
    spread_SR = 100 * (reference_SR / reference_SR.mean(0) - 1)
    below.fill_between(rounds, spread_SR.min(0), spread_SR.max(0), color=_SPREAD, linewidth=0, label="float32's seeds")
    below.fill_between(rounds, -reach_R, reach_R, color=report.MUTED, label="float32 after one ulp")
    for variant in (one.variant for one in document.results if not one.variant.is_nudged):
        losses_SR, hue = _losses(document, variant.name)[1], _HUES[variant.codec]
        line = {"color": hue, "linestyle": "-" if variant.has_feedback else (0, (4, 1.5))}
        above.plot(rounds, losses_SR.mean(0), label=variant.name, linewidth=1.7, **line)
        if variant.name != REFERENCE:
            differences_SR = 100 * (losses_SR / reference_SR - 1)
            below.plot(rounds, differences_SR.T, linewidth=0.6, alpha=0.5, **line)
            below.plot(rounds, differences_SR.mean(0), linewidth=1.7, **line)
        if bar := BAR_PERCENT.get(variant.name):
            for edge in (-bar, bar):
                below.axhline(edge, color=hue, linewidth=0.9, linestyle=":")
    above.set_ylabel("held-out bits per byte\n(mean of the seeds)")
    below.set_yscale("symlog", linthresh=_LINEAR_PERCENT, linscale=1.5)
    reach_percent = max(map(abs, below.get_ylim()))
    ticks = [tick for tick in _TICKS_PERCENT if tick <= reach_percent]
    ticks = [*(-tick for tick in reversed(ticks)), 0.0, *ticks]
    below.set_yticks(ticks, [f"{tick:+g}" if tick else "0" for tick in ticks], minor=False)
    below.set_yticks([], minor=True)
    below.set_ylabel("difference from float32, per cent\n(positive is worse; dotted: the bars)")
    below.set_xlabel(f"round, {document.setup.inner_steps} inner steps each")
    figure.legend(loc="outside upper left", ncols=4, handlelength=1.8, columnspacing=1.4)


def _losses(document: Document, variant: str) -> tuple[Any, Any]:
    """The rounds [R] of a variant's points, and its losses [S seeds, R]."""
    points_SR2 = np.array([curve.points for curve in document.curves if curve.variant == variant])
    return points_SR2[0, :, 0], points_SR2[:, :, 1]
