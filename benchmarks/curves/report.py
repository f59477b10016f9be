"""The result of `tapestry bench curves`, with the comparisons, the tables and the plot that are made from it.

Comparisons are paired: a training is compared with a baseline of the same seed, which had the same initial weights and
batches. For codecs the baseline is float32. A "nudged" float32 training, in which one update is changed by one unit in
the last place (ulp), shows how large a difference must be to mean anything.

A "bar" is the largest acceptable difference for a codec. A "pacing" is a case that varies whether trainers wait for
rounds (see `setup.py`).

Shapes: S seeds, R scored rounds.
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

_SAME_TRAINING_TOLERANCE = 1e-5
"""The relative difference that the same training may show between different kinds of processor."""
_FLOAT32_BYTES = 4.0
_SEED_BAND_COLOR = "#eef0f2"
# Okabe and Ito's colours, which colour-blind readers can tell apart.
_COLORS = {"float32": report.INK, "bfloat16": "#009e73", "int8": "#0072b2", "int4": "#d55e00", "int2": "#cc79a7"}
_DASHED = (0, (4, 1.5))
_LINEAR_PERCENT = 0.1
"""The plot's scale is linear up to this difference and logarithmic beyond it, so that the bars fit in."""
_TICKS_PERCENT = (0.05, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0)


class Curve(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out losses of one training."""

    variant: str
    seed: int
    points: tuple[Point, ...]
    cpu_s: float
    """The user and system CPU seconds that the training took."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """A codec variant compared with float32. The tuples have one value for each seed, in the order of the seeds."""

    variant: Variant
    bytes_per_element: float
    bits_per_byte: tuple[float, ...]
    """The held-out loss after the last round."""
    difference_percent: tuple[float, ...]
    """The difference from float32 with the same seed. Positive is worse."""
    mean_difference_percent: float
    worst_difference_percent: float
    """The difference farthest from zero, with its sign."""
    bar_percent: float | None
    """The largest acceptable difference for any seed, or None if this variant has no such bar."""


class CaseResult(msgspec.Struct, frozen=True, kw_only=True):
    """A pacing, a fault or a variant of the larger model, compared with the baseline of its group."""

    name: str
    peers: int
    bytes_per_parameter: float
    """The bytes per parameter that a peer sends to average the whole model once."""
    bits_per_byte: float
    """The held-out loss after the last round, as the mean of the seeds."""
    change_percent: float
    """The mean difference from the baseline. Positive is worse."""
    spread_percent: float
    """The range of that difference over the seeds."""


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `tapestry bench curves`."""

    commit: str = UNKNOWN
    """The measured commit. A file that merges several runs lists their commits, separated by commas."""
    commit_note: str | msgspec.UnsetType = msgspec.UNSET
    """A remark that is set if the commits were looked up afterwards."""
    machine: Machine
    command: str
    rounds: int
    seeds: tuple[int, ...]
    parameters: int
    setup: Setup
    corpus: str
    float32_spread_percent: float
    """The difference between float32's best and worst seed, in per cent of the mean."""
    nudge_percent: float
    """The largest effect of changing one update by one ulp. Smaller differences mean nothing."""
    results: tuple[Result, ...]
    curves: tuple[Curve, ...]
    variants: tuple[CaseResult, ...] = ()
    """The rows for pacings, for broken or missing peers, and for the larger model."""


def merge_documents(earlier: Document, newer: Document) -> Document:
    """Merge a new document with an earlier one, keeping the earlier results that were not measured again.

    Earlier codec results are dropped if float32's losses have changed, because they are then no longer comparable.
    """
    new_row_names = {row.name for row in newer.variants}
    kept_rows = [row for row in earlier.variants if row.name not in new_row_names]
    variants = (*kept_rows, *newer.variants)
    # The merged document names the earlier commits too, as long as it keeps any of their results.
    all_commits = ", ".join(dict.fromkeys([*earlier.commit.split(", "), newer.commit]))

    if not newer.results:  # no codec was measured this time
        return replace(earlier, commit=all_commits, variants=variants)
    if not _have_same_reference(earlier, newer):
        is_all_new = variants == newer.variants
        return replace(newer, commit=newer.commit if is_all_new else all_commits, variants=variants)

    new_codec_names = {result.variant.name for result in newer.results}
    kept_curves = [curve for curve in earlier.curves if curve.variant not in new_codec_names]
    kept_results = [result for result in earlier.results if result.variant.name not in new_codec_names]
    curves = (*newer.curves, *kept_curves)
    results = tuple(
        compare_with_float32(result.variant, curves, result.bytes_per_element)
        for result in (*newer.results, *kept_results)
    )
    is_all_new = curves == newer.curves and variants == newer.variants
    return replace(
        earlier,
        commit=newer.commit if is_all_new else all_commits,
        machine=newer.machine,
        results=results,
        curves=curves,
        variants=variants,
    )


def _have_same_reference(earlier: Document, newer: Document) -> bool:
    """Return whether float32 has the same seeds and the same final losses in both documents."""
    old_losses = final_losses(earlier.curves, REFERENCE)
    new_losses = final_losses(newer.curves, REFERENCE)
    if old_losses.keys() != new_losses.keys():
        return False
    return all(
        math.isclose(old_losses[seed], new_losses[seed], rel_tol=_SAME_TRAINING_TOLERANCE) for seed in new_losses
    )


def compare_with_float32(variant: Variant, curves: Sequence[Curve], sent_bytes: float) -> Result:
    """Compare a variant's final losses with float32's. `curves` must hold both, with the same seeds."""
    final = final_losses(curves, variant.name)
    reference = final_losses(curves, REFERENCE)
    assert final.keys() == reference.keys(), (final, reference)

    seeds = sorted(final)
    losses = tuple(final[seed] for seed in seeds)
    differences = tuple(report.changes_percent(losses, (reference[seed] for seed in seeds)))
    return Result(
        variant=variant,
        bytes_per_element=sent_bytes,
        bits_per_byte=losses,
        difference_percent=differences,
        mean_difference_percent=mean(differences),
        worst_difference_percent=max(differences, key=abs),
        bar_percent=BAR_PERCENT.get(variant.name),
    )


def compare_with_baseline(
    cases: Sequence[Variant | Pacing], curves: Sequence[Curve], languages: int
) -> list[CaseResult]:
    """Return a row for each case in a group, compared with the group's baseline.

    The baseline is the best pacing in which trainers wait. If there is none, it is the first case.
    """
    losses = {case.name: list(final_losses(curves, case.name).values()) for case in cases}
    waiting_losses = [losses[case.name] for case in cases if isinstance(case, Pacing) and case.waits]
    baseline = min(waiting_losses, key=mean, default=losses[cases[0].name])

    rows: list[CaseResult] = []
    for case in cases:
        changes = report.changes_percent(losses[case.name], baseline)
        if isinstance(case, Variant):
            peers = case.peers or languages
            # In an all-reduce among n peers, each sends the vector 2 (n - 1) / n times.
            sent_bytes = 2 * bytes_per_element(case) * (1 - 1 / peers)
        else:
            peers = languages
            sent_bytes = _FLOAT32_BYTES
        rows.append(
            CaseResult(
                name=case.name,
                peers=peers,
                bytes_per_parameter=sent_bytes,
                bits_per_byte=mean(losses[case.name]),
                change_percent=mean(changes),
                spread_percent=max(changes) - min(changes),
            )
        )
    return rows


def bytes_per_element(variant: Variant) -> float:
    """Return the encoded size of one element, as the mean over updates and results."""
    return (part_bytes(variant.reduce()) + result_bytes(variant.reduce())) / 2


def final_losses(curves: Sequence[Curve], variant: str) -> dict[int, float]:
    """Return the last loss of each of a variant's curves, by seed."""
    last_points = {curve.seed: curve.points[-1] for curve in curves if curve.variant == variant}
    return {seed: loss for seed, (_, loss) in last_points.items()}


def spread_percent(losses: Sequence[float]) -> float:
    """Return the range of the losses in per cent of their mean, or 0 if there are none."""
    if not losses:
        return 0.0
    return 100 * (max(losses) - min(losses)) / mean(losses)


def nudge_percent(results: Sequence[Result]) -> float:
    """Return the largest difference that the nudged float32 training shows, or 0 if it was not measured."""
    for result in results:
        if result.variant.name == NUDGED:
            return abs(result.worst_difference_percent)
    return 0.0


def tables(document: Document) -> list[Table]:
    """Return a table of codecs and one of pacings and faults, leaving out an empty one. Both fit 100 columns."""
    codec_table = report.table(
        ("sent as", "bytes each", "bits per byte, by seed", "mean %", "worst %", "bar"),
        map(_format_codec_row, document.results),
        title=f"held-out bits per byte after {document.rounds} rounds, paired with float32",
        caption=(
            f"float32 differs by {document.float32_spread_percent:.2f} % between seeds, "
            f"and by up to {document.nudge_percent:.1g} % after a change of one unit in the last place"
        ),
    )
    pacing_table = report.table(
        ("way", "bits per byte", "change %", "between seeds %"),
        map(_format_paced_row, document.variants),
        title="held-out bits per byte at equal inner steps, beside the baseline (+0.00) of each kind",
    )
    return [table for table in (codec_table, pacing_table) if table.row_count]


def _format_codec_row(result: Result) -> tuple[str, ...]:
    name = result.variant.name
    losses = "  ".join(f"{loss:.4f}" for loss in result.bits_per_byte)

    differences = ("", "")
    if name != REFERENCE:
        differences = (f"{result.mean_difference_percent:+.3f}", f"{result.worst_difference_percent:+.3f}")

    verdict = ""
    if result.bar_percent is not None:
        is_met = abs(result.worst_difference_percent) <= result.bar_percent
        verdict = f"{result.bar_percent} {'kept' if is_met else 'MISSED'}"
    return name, f"{result.bytes_per_element:.3f}", losses, *differences, verdict


def _format_paced_row(row: CaseResult) -> tuple[str, ...]:
    return row.name, f"{row.bits_per_byte:.4f}", f"{row.change_percent:+.2f}", f"{row.spread_percent:.2f}"


def plot(document: Document) -> bytes:
    """Draw the codecs' curves as a PNG image.

    The upper panel shows each variant's loss as the mean of its seeds, and the curves may overlap at that scale. The
    lower panel shows the paired difference from float32, with a thin line for each seed and a thick one for the mean.
    Variants without error feedback are dashed.

    The light band is float32's spread around its mean, from the best seed to the worst. The dark band is the largest
    effect, in any seed, of changing one update by one ulp.
    """
    return report.render_png(_draw, document, (7.2, 7.6), dpi=160)


def _draw(figure: Any, document: Document) -> None:
    above, below = figure.subplots(2, 1, sharex=True, height_ratios=(1, 1.25))
    rounds_R, reference_SR = _loss_arrays(document, REFERENCE)
    _, nudged_SR = _loss_arrays(document, NUDGED)

    nudge_R = np.abs(100 * (nudged_SR / reference_SR - 1)).max(0)
    spread_SR = 100 * (reference_SR / reference_SR.mean(0) - 1)
    below.fill_between(
        rounds_R, spread_SR.min(0), spread_SR.max(0), color=_SEED_BAND_COLOR, linewidth=0, label="float32's seeds"
    )
    below.fill_between(rounds_R, -nudge_R, nudge_R, color=report.MUTED, label="float32 after one ulp")

    for result in document.results:
        variant = result.variant
        if variant.is_nudged:
            continue
        _, losses_SR = _loss_arrays(document, variant.name)
        color = _COLORS[variant.codec]
        style = {"color": color, "linestyle": "-" if variant.has_feedback else _DASHED}
        above.plot(rounds_R, losses_SR.mean(0), label=variant.name, linewidth=1.7, **style)

        if variant.name != REFERENCE:
            differences_SR = 100 * (losses_SR / reference_SR - 1)
            below.plot(rounds_R, differences_SR.T, linewidth=0.6, alpha=0.5, **style)
            below.plot(rounds_R, differences_SR.mean(0), linewidth=1.7, **style)

        bar_percent = BAR_PERCENT.get(variant.name)
        if bar_percent:
            for edge in (-bar_percent, bar_percent):
                below.axhline(edge, color=color, linewidth=0.9, linestyle=":")

    above.set_ylabel("held-out bits per byte\n(mean of the seeds)")
    _set_difference_scale(below)
    below.set_ylabel("difference from float32, per cent\n(positive is worse; dotted: the bars)")
    below.set_xlabel(f"round, {document.setup.inner_steps} inner steps each")
    figure.legend(loc="outside upper left", ncols=4, handlelength=1.8, columnspacing=1.4)


def _set_difference_scale(axes: Any) -> None:
    """Give a panel a symmetric logarithmic scale, with ticks as far as its data reaches."""
    axes.set_yscale("symlog", linthresh=_LINEAR_PERCENT, linscale=1.5)
    max_percent = max(map(abs, axes.get_ylim()))
    positive_ticks = [tick for tick in _TICKS_PERCENT if tick <= max_percent]
    negative_ticks = [-tick for tick in reversed(positive_ticks)]
    ticks = [*negative_ticks, 0.0, *positive_ticks]
    axes.set_yticks(ticks, [f"{tick:+g}" if tick else "0" for tick in ticks], minor=False)
    axes.set_yticks([], minor=True)


def _loss_arrays(document: Document, variant: str) -> tuple[Any, Any]:
    """Return the scored rounds [R] and the losses [S, R] of a variant."""
    points_SR2 = np.array([curve.points for curve in document.curves if curve.variant == variant])
    return points_SR2[0, :, 0], points_SR2[:, :, 1]
