"""The document of `tapestry bench allreduce`: JSON for machines, a table for people. No measuring."""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from statistics import median
from typing import Any

import msgspec
from rich.table import Table

from benchmarks.allreduce.rounds import Measured, RoundSample
from benchmarks.harness import Machine

OURS = "tapestry"
_BITS_PER_GBIT = 1e9
_BYTES_PER_MB = 1e6


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Medians over the counted rounds; `benchmarks.allreduce.rounds` defines every figure."""

    engine: str
    codec: str
    peers: int
    mb: int
    """Float32 input per peer, in units of 10^6 bytes."""
    rounds: int
    form_s: float
    data_s: float
    round_s: float
    commit_s: float
    cpu_s_per_peer: float
    commit_cpu_s_per_peer: float
    """For the outer step and the digest of its state, not in `cpu_s_per_peer`; 0 for engines that only average."""
    wire_bytes_per_peer: float
    rss_extra_bytes: float
    rss_beyond_bytes: float
    """`rss_extra_bytes` without the vectors that the engine names: residual, result, encoded result, base, outer state.
    """
    peak_bytes_per_parameter: float
    """Memory of one peer above that of an idle one; `benchmarks.allreduce.memory` defines it."""
    rms_error: float
    """Relative error of the result, on a sample of its elements; largest of the peers."""
    wire_bps_per_peer: float
    """Bits sent per second of the data phase. Loopback has no nominal rate to compare it with."""
    threads_per_peer: int
    incomplete_rounds: int
    """Further rounds that were not counted, because some peer averaged with fewer than all."""
    spread: dict[str, tuple[float, float]]
    """Least and greatest value of each median above."""

    @property
    def whole_s(self) -> float:
        """All-reduce, vote and outer step."""
        return self.round_s + self.commit_s

    @property
    def whole_cpu_s(self) -> float:
        return self.cpu_s_per_peer + self.commit_cpu_s_per_peer


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    results: tuple[Result, ...]


@dataclass(frozen=True, slots=True)
class _Row:
    title: str
    field: str
    digits: int = 2
    unit: float = 1.0
    is_compared: bool = True


_ROWS = (
    _Row("form s", "form_s"),
    _Row("data s", "data_s"),
    _Row("all-reduce s", "round_s"),
    _Row("vote+step s", "commit_s", is_compared=False),
    _Row("whole round s", "whole_s"),
    _Row("CPU s / peer", "cpu_s_per_peer"),
    _Row("CPU s of step", "commit_cpu_s_per_peer", is_compared=False),
    _Row("whole CPU s", "whole_cpu_s"),
    _Row("MB out / peer", "wire_bytes_per_peer", 0, _BYTES_PER_MB),
    _Row("Gbit/s out", "wire_bps_per_peer", 2, _BITS_PER_GBIT),
    _Row("extra MB", "rss_extra_bytes", 0, _BYTES_PER_MB),
    _Row("beyond MB", "rss_beyond_bytes", 0, _BYTES_PER_MB, is_compared=False),
    _Row("error %", "rms_error", 2, 0.01, is_compared=False),
)


def result(
    *,
    engine: str,
    codec: str,
    peers: int,
    mb: int,
    threads_per_peer: int,
    measured: Measured,
    peak_bytes_per_parameter: float,
) -> Result:
    """Reduces the rounds of one engine to medians and spread."""
    columns = {one.name: [float(getattr(each, one.name)) for each in measured.samples] for one in fields(RoundSample)}
    columns["wire_bps_per_peer"] = [each.wire_bytes_per_peer * 8 / each.data_s for each in measured.samples]
    middle: dict[str, Any] = {field: median(values) for field, values in columns.items()}
    return Result(
        engine=engine,
        codec=codec,
        peers=peers,
        mb=mb,
        rounds=len(measured.samples),
        peak_bytes_per_parameter=peak_bytes_per_parameter,
        threads_per_peer=threads_per_peer,
        incomplete_rounds=measured.incomplete_rounds,
        **middle,
        spread={field: (min(values), max(values)) for field, values in columns.items()},
    )


def table(results: Sequence[Result]) -> Table:
    """One column per engine, one row per figure: median, spread, and the ratio to ours. Fits 80 characters."""
    first = results[0]
    grid = Table(
        title=f"all-reduce, {first.peers} peers x {first.mb} MB, median of {first.rounds} rounds \\[min-max]",
        caption="whole: with vote and outer step, which only Tapestry has; a sum of medians",
        show_lines=True,
    )
    grid.add_column("")
    for one in results:
        grid.add_column(f"{one.engine}, {one.codec}", justify="right")
    ours = next((one for one in results if one.engine == OURS), None)
    for row in _ROWS:
        grid.add_row(row.title, *(_cell(one, ours if row.is_compared else None, row) for one in results))
    grid.add_row("peak B / param", *(f"{one.peak_bytes_per_parameter:.1f}" for one in results))
    return grid


def _cell(one: Result, ours: Result | None, row: _Row) -> str:
    value, spread = float(getattr(one, row.field)), one.spread.get(row.field, ())
    median_text, *ends = (f"{number / row.unit:.{row.digits}f}" for number in (value, *spread))
    text = f"{median_text} \\[{'-'.join(ends)}]" if ends else median_text
    if ours is None or ours is one:
        return text
    base = float(getattr(ours, row.field))
    return f"{text}\n{value / base:.1f}x ours" if base > 0 else text
