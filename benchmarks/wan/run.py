"""`tapestry bench wan`: measures the scenarios asked for, one after the other, and makes their tables."""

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

_SATURATED = "* the machine's CPUs were saturated: the figure is theirs, not the link's"
_TIMES = ("ideal s", "of ideal")
_OF_ROUNDS = ("scenario", "peers", "MB", "form s", "data s", *_TIMES, "border MB", "CPU s/peer", "CPUs")
_OF_STATES = ("scenario", "MB", "seconds", *_TIMES, "of its link", "ready s", "usual round s", "slower", "CPUs")

AnyResult = Result | StateResult | StateRoundsResult


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    congestion_control: str
    """Of the kernel's TCP; namespaces take it over from the system."""
    scenarios: tuple[AnyResult, ...]


def run(
    scenarios: Sequence[AnyScenario], *, mb: int, rounds: int, rest_s: float, codec: str, say: ProgressLog
) -> Document:
    """Measures each scenario; the links rest for `rest_s` before each round. States have no codec.

    Raises:
        UsageError: the machine has not the memory.
        BenchError: no network can be built here, or an engine failed.
    """

    def result(scenario: AnyScenario) -> AnyResult:
        if isinstance(scenario, Scenario):
            return measure(scenario, mb=_size_mb(scenario, mb), rounds=rounds, rest_s=rest_s, codec=codec, say=say)
        say(f"{scenario.name}: {scenario.about}")
        if scenario.with_rounds:
            return measure_rounds(scenario, rounds=rounds, say=say)
        return measure_joins(scenario, times=rounds, say=say)

    for scenario in scenarios:
        check_memory(peers=scenario.peers, mb=_size_mb(scenario, mb), available_bytes=available_memory_bytes())
    congestion_control = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    return Document(
        machine=fingerprint(), congestion_control=congestion_control, scenarios=tuple(map(result, scenarios))
    )


def _size_mb(scenario: AnyScenario, mb: int) -> int:
    """A state has the size that its scenario names."""
    if isinstance(scenario, StateScenario):
        return scenario.mb
    return mb if scenario.max_mb is None else min(mb, scenario.max_mb)


def tables(results: Sequence[AnyResult]) -> list[Table]:
    """One table for averaging and one for states, each only if it has rows. The figures are medians."""
    averages = [one for one in results if isinstance(one, Result)]
    states = [one for one in results if not isinstance(one, Result)]
    caption = _SATURATED if any(one.saturated for one in averages) else None
    both = (
        report.table(_OF_ROUNDS, map(_cells, averages), box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), caption=caption),
        report.table(_OF_STATES, map(_cells, states), box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0)),
    )
    return [table for table in both if table.row_count]


def _cells(one: AnyResult) -> tuple[str, ...]:
    star, mb, seconds = "*" * one.saturated, str(one.mb), f"{one.seconds:.2f}"
    if isinstance(one, StateRoundsResult):
        cells = mb, seconds, "", "", "", "", f"{one.usual_s:.2f}", f"{one.slowdown:.2f}x{star}"
    else:
        times = seconds, f"{one.ideal_s:.2f}", f"{one.efficiency:.0%}{star}"
        if isinstance(one, StateResult):
            cells = mb, *times, f"{one.link_share:.0%}{star}", f"{one.ready_s:.2f}", "", ""
        else:
            border_mb = f"{one.border_bytes / 1e6:.1f}" if one.border_bytes else ""
            cells = str(one.peers), mb, f"{one.form_s:.2f}", *times, border_mb, f"{one.cpu_s_per_peer:.2f}"
    return one.name, *cells, f"{one.cpu_busy:.0%}"
