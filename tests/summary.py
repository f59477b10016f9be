"""Writes the figures of a long test run as JSON, beside the benchmarks' results."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import Machine, to_json


def write_summary(path: Path | None, machine: Machine, command: str, figures: Mapping[str, object]) -> None:
    """Writes the figures with the commit and the command that give them; nothing without a path."""
    if path is not None:
        path.write_text(to_json({"machine": machine, "command": command, **figures}) + "\n", encoding="utf-8")


def report_bars(path: Path | None, result: Mapping[str, Any]) -> int:
    """Prints a lab's result, writes it if there is a path, and returns the exit code for its bars."""
    print(text := to_json(result))
    if path is not None:
        path.write_text(text + "\n", encoding="utf-8")
    return 0 if all(result["bars"].values()) else 1


@dataclass(frozen=True)
class Spread:
    """The spread of one figure, over rounds or runs."""

    least: float
    percent_1: float
    middle: float
    percent_99: float
    most: float

    @classmethod
    def of(cls, values: list[float]) -> "Spread":
        ordered = sorted(values)
        last = len(ordered) - 1
        return cls(ordered[0], ordered[round(last * 0.01)], median(ordered), ordered[round(last * 0.99)], ordered[last])
