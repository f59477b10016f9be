"""`tapestry bench wan`: measures the selected scenarios one after another, and formats the results as tables.

A *scenario* is an emulated network (`scenarios.py`). It measures all-reduces, a newcomer's download of the model's
state, or the rounds during such a download. A *border* is the link that the hosts of a region share to the others.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec
from rich import box
from rich.table import Table

from benchmarks import report
from benchmarks.allreduce.run import check_memory
from benchmarks.harness import Machine, ProgressLog, available_memory_bytes, fingerprint
from benchmarks.wan.measure import Result, measure
from benchmarks.wan.scenarios import AnyScenario, Scenario, StateScenario
from benchmarks.wan.state_measure import StateResult, StateRoundsResult, measure_joins, measure_rounds

_SATURATED_CAPTION = "* the machine's CPUs were saturated: the figure is theirs, not the link's"
_IDEAL_COLUMNS = ("ideal s", "of ideal")
_ALLREDUCE_HEADER = ("scenario", "peers", "MB", "form s", "data s", *_IDEAL_COLUMNS, "border MB", "CPU s/peer", "CPUs")
_STATE_HEADER = (
    "scenario",
    "MB",
    "seconds",
    *_IDEAL_COLUMNS,
    "of its link",
    "ready s",
    "usual round s",
    "slower",
    "CPUs",
)

AnyResult = Result | StateResult | StateRoundsResult


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The results of all measured scenarios."""

    machine: Machine
    congestion_control: str
    """The kernel's TCP congestion control, which the lab's namespaces inherit."""
    scenarios: tuple[AnyResult, ...]


def run(
    scenarios: Sequence[AnyScenario], *, mb: int, rounds: int, rest_s: float, codec: str, notify: ProgressLog
) -> Document:
    """Measure each scenario.

    `mb`, `codec` and `rest_s` (the idle time before each round) apply only to all-reduce scenarios.

    Raises:
        UsageError: The machine has too little memory.
        BenchError: No network can be built here, or an engine failed.
    """

    def measure_scenario(scenario: AnyScenario) -> AnyResult:
        if isinstance(scenario, Scenario):
            return measure(
                scenario, mb=_size_mb(scenario, mb), rounds=rounds, rest_s=rest_s, codec=codec, notify=notify
            )
        notify(f"{scenario.name}: {scenario.about}")
        if scenario.with_rounds:
            return measure_rounds(scenario, rounds=rounds, notify=notify)
        return measure_joins(scenario, times=rounds, notify=notify)

    for scenario in scenarios:
        check_memory(peers=scenario.peers, mb=_size_mb(scenario, mb), available_bytes=available_memory_bytes())

    congestion_control = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text(encoding="utf-8").strip()
    machine = fingerprint()
    results = tuple(measure_scenario(scenario) for scenario in scenarios)
    return Document(machine=machine, congestion_control=congestion_control, scenarios=results)


def _size_mb(scenario: AnyScenario, requested_mb: int) -> int:
    """Return the size of the vector or state that a scenario transfers."""
    if isinstance(scenario, StateScenario):
        return scenario.mb
    if scenario.max_mb is None:
        return requested_mb
    return min(requested_mb, scenario.max_mb)


def tables(results: Sequence[AnyResult]) -> list[Table]:
    """Return a table of all-reduces and a table of state downloads, leaving out an empty one. Figures are medians."""
    allreduces = [result for result in results if isinstance(result, Result)]
    downloads = [result for result in results if not isinstance(result, Result)]
    caption = _SATURATED_CAPTION if any(result.saturated for result in allreduces) else None

    both_tables = (_table(_ALLREDUCE_HEADER, allreduces, caption), _table(_STATE_HEADER, downloads, caption=None))
    return [table for table in both_tables if table.row_count]


def _table(header: Sequence[str], results: Sequence[AnyResult], caption: str | None) -> Table:
    rows: list[list[str]] = []
    for result in results:
        cells = _format_cells(result)
        rows.append([cells.get(title, "") for title in header])
    return report.table(header, rows, box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), caption=caption)


def _format_cells(result: AnyResult) -> dict[str, str]:
    """Return a result's cells by the titles of their columns. A star marks figures that the CPUs have limited."""
    star = "*" if result.saturated else ""
    cells = {"scenario": result.name, "MB": str(result.mb), "CPUs": f"{result.cpu_busy:.0%}"}
    match result:
        case Result():
            return cells | {
                "peers": str(result.peers),
                "form s": f"{result.form_s:.2f}",
                "data s": f"{result.seconds:.2f}",
                "ideal s": f"{result.ideal_s:.2f}",
                "of ideal": f"{result.efficiency:.0%}{star}",
                "border MB": f"{result.border_bytes / 1e6:.1f}" if result.border_bytes else "",
                "CPU s/peer": f"{result.cpu_s_per_peer:.2f}",
            }
        case StateResult():
            return cells | {
                "seconds": f"{result.seconds:.2f}",
                "ideal s": f"{result.ideal_s:.2f}",
                "of ideal": f"{result.efficiency:.0%}{star}",
                "of its link": f"{result.link_share:.0%}{star}",
                "ready s": f"{result.ready_s:.2f}",
            }
        case StateRoundsResult():
            return cells | {
                "seconds": f"{result.seconds:.2f}",
                "usual round s": f"{result.usual_s:.2f}",
                "slower": f"{result.slowdown:.2f}x{star}",
            }
