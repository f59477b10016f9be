"""The document of `tapestry bench curves`: JSON for machines, a table for people. No training, no plotting.

Every difference is from a float32 training with the same seed, so with the same initial weights and batches.
"""

import math
from collections.abc import Sequence
from statistics import mean

import msgspec
from rich.table import Table

from benchmarks.curves.pacing import Paced
from benchmarks.curves.setup import BAR_PERCENT, NUDGED, REFERENCE, Point, Setup, Variant
from benchmarks.harness import UNKNOWN, Machine

_ALIKE = 1e-5
"""Relative difference between equal trainings on processors of different kinds."""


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


def joined(before: Document, now: Document) -> Document:
    """Adds results of an earlier document: rows with other names, and codecs if float32 has the same losses in both."""
    named = {one.name for one in now.variants}
    variants = (*(one for one in before.variants if one.name not in named), *now.variants)
    commit = ", ".join(dict.fromkeys([*before.commit.split(", "), now.commit]))
    if not now.results:
        return msgspec.structs.replace(before, commit=commit, variants=variants)
    old, new = final_losses(before.curves, REFERENCE), final_losses(now.curves, REFERENCE)
    if old.keys() != new.keys() or not all(math.isclose(old[seed], new[seed], rel_tol=_ALIKE) for seed in new):
        return msgspec.structs.replace(
            now, commit=now.commit if variants == now.variants else commit, variants=variants
        )
    named = {one.variant.name for one in now.results}
    curves = (*now.curves, *(one for one in before.curves if one.variant not in named))
    results = (*now.results, *(one for one in before.results if one.variant.name not in named))
    return msgspec.structs.replace(
        before,
        commit=now.commit if (curves, variants) == (now.curves, now.variants) else commit,
        machine=now.machine,
        results=tuple(result(one.variant, curves, one.bytes_per_element) for one in results),
        curves=curves,
        variants=variants,
    )


def result(variant: Variant, curves: Sequence[Curve], bytes_per_element: float) -> Result:
    """Compares one variant's final losses with float32's; `curves` holds both, each with the same seeds."""
    final = final_losses(curves, variant.name)
    reference = final_losses(curves, REFERENCE)
    assert final.keys() == reference.keys(), (final, reference)
    differences = tuple(100 * (final[seed] / reference[seed] - 1) for seed in sorted(final))
    return Result(
        variant=variant,
        bytes_per_element=bytes_per_element,
        bits_per_byte=tuple(final[seed] for seed in sorted(final)),
        difference_percent=differences,
        mean_difference_percent=mean(differences),
        worst_difference_percent=max(differences, key=abs),
        bar_percent=BAR_PERCENT.get(variant.name),
    )


def final_losses(curves: Sequence[Curve], variant: str) -> dict[int, float]:
    """The last loss of a variant's curves, by seed."""
    return {curve.seed: curve.points[-1][1] for curve in curves if curve.variant == variant}


def spread_percent(losses: Sequence[float]) -> float:
    """Greatest minus least, in per cent of the mean."""
    return 100 * (max(losses) - min(losses)) / mean(losses) if losses else 0.0


def nudge_percent(results: Sequence[Result]) -> float:
    return next((abs(one.worst_difference_percent) for one in results if one.variant.name == NUDGED), 0.0)


def tables(document: Document) -> list[Table]:
    """The tables that have rows."""
    return [one for one in (table(document), pacing_table(document)) if one.row_count]


def table(document: Document) -> Table:
    """One row per way of sending. Fits 100 characters."""
    grid = Table(
        title=f"held-out bits per byte after {document.rounds} rounds, paired with float32",
        caption=(
            f"float32 differs by {document.float32_spread_percent:.2f} % between seeds, "
            f"and by up to {document.nudge_percent:.1g} % after a change of one unit in the last place"
        ),
    )
    for title in ("sent as", "bytes each", "bits per byte, by seed", "mean %", "worst %", "bar"):
        grid.add_column(title, justify="left" if title == "sent as" else "right", no_wrap=title == "sent as")
    for one in document.results:
        is_reference = one.variant.name == REFERENCE
        grid.add_row(
            one.variant.name,
            f"{one.bytes_per_element:.3f}",
            "  ".join(f"{loss:.4f}" for loss in one.bits_per_byte),
            "" if is_reference else f"{one.mean_difference_percent:+.3f}",
            "" if is_reference else f"{one.worst_difference_percent:+.3f}",
            "" if one.bar_percent is None else f"{one.bar_percent} {'kept' if _is_kept(one) else 'MISSED'}",
        )
    return grid


def pacing_table(document: Document) -> Table:
    """One row per way to time rounds, and per fault."""
    grid = Table(title="held-out bits per byte at equal inner steps, beside the baseline (+0.00) of each kind")
    for title in ("way", "bits per byte", "change %", "between seeds %"):
        grid.add_column(title, justify="left" if title == "way" else "right")
    for one in document.variants:
        grid.add_row(one.name, f"{one.bits_per_byte:.4f}", f"{one.change_percent:+.2f}", f"{one.spread_percent:.2f}")
    return grid


def _is_kept(one: Result) -> bool:
    return one.bar_percent is not None and abs(one.worst_difference_percent) <= one.bar_percent
