"""The document of `tapestry bench overlap`: JSON for machines, a table for people. No measuring."""

from collections.abc import Sequence

import msgspec
from rich.table import Table

from benchmarks.harness import Machine
from benchmarks.overlap.measure import PEERS, Measured
from benchmarks.overlap.rows import Played, Row

_MBIT = 1_000_000


class FullSize(msgspec.Struct, frozen=True, kw_only=True):
    """The run that a result stands for."""

    parameters: int
    link_mbit_s: float
    inner_s: float


class Result(Measured, frozen=True, kw_only=True):
    """One row as it was played; nothing is calculated back to full size."""

    name: str
    peers: int
    parameters: int
    link_mbit_s: float
    inner_s: float
    """Seconds that the planned inner steps of a round take."""
    full_size: FullSize


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    results: tuple[Result, ...]


def result(row: Row, played: Played, measured: Measured) -> Result:
    """A row with its figures."""
    return Result(
        name=row.name,
        peers=PEERS,
        parameters=played.parameters,
        link_mbit_s=played.link_bps / _MBIT,
        inner_s=measured.planned_steps * played.step_s,
        **msgspec.structs.asdict(measured),
        full_size=FullSize(
            parameters=row.parameters, link_mbit_s=row.link_mbit_s, inner_s=row.inner_steps * row.step_s
        ),
    )


def table(results: Sequence[Result]) -> Table:
    """One column per row of the bench. Fits 80 characters."""
    grid = Table(title=f"{PEERS} peers with stand-in trainers, all times a tenth")
    grid.add_column("")
    for one in results:
        grid.add_column(one.name, justify="right")
    for title, cells in (
        ("stands for", [_run(one.full_size) for one in results]),
        ("played", [_run(one) for one in results]),
        ("time computing", [f"{one.compute_share:.1%}" for one in results]),
        ("waiting for a CPU", [f"{one.cpu_wait_share:.1%}" for one in results]),
        ("inner steps a round", [f"{one.steps_per_round:.1f} of {one.planned_steps}" for one in results]),
        ("parts counted", [f"{one.counted_share:.1%}" for one in results]),
        ("update to new base", [f"{one.round_s:.1f} s" for one in results]),
        ("CPUs used by the peers", [f"{one.cpu_share:.0%}" for one in results]),
        ("CPUs in use", [f"{one.busy_share:.0%}" for one in results]),
    ):
        grid.add_row(title, *cells)
    return grid


def _run(size: FullSize | Result) -> str:
    return f"{size.parameters / 1e6:,.0f} M, {size.link_mbit_s:,.0f} Mbit/s\n{size.inner_s:.0f} s of steps"
