"""Writes the figures of a long test run as JSON, in the format of the benchmarks' results."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import Machine, to_json


def write_summary(path: Path | None, machine: Machine, command: str, figures: Mapping[str, object]) -> None:
    """Write the figures with the machine and the command that produced them. Without a path, do nothing."""
    if path is not None:
        path.write_text(to_json({"machine": machine, "command": command, **figures}) + "\n", encoding="utf-8")


def report_bars(path: Path | None, result: Mapping[str, Any]) -> int:
    """Print an experiment's result, write it if there is a path, and return the exit code.

    `result["bars"]` maps each condition that the experiment must meet to whether it did.
    """
    text = to_json(result)
    print(text)
    if path is not None:
        path.write_text(text + "\n", encoding="utf-8")
    return 0 if all(result["bars"].values()) else 1


@dataclass(frozen=True)
class Spread:
    """The minimum, 1st percentile, median, 99th percentile and maximum of a figure. The names are keys of results."""

    least: float
    percent_1: float
    middle: float
    percent_99: float
    most: float

    @classmethod
    def of(cls, values: list[float]) -> Spread:
        ordered = sorted(values)
        last = len(ordered) - 1
        return cls(
            least=ordered[0],
            percent_1=ordered[round(last * 0.01)],
            middle=median(ordered),
            percent_99=ordered[round(last * 0.99)],
            most=ordered[last],
        )
