"""The stored results of `bench scaling`."""

from pathlib import Path

STORED = Path(__file__).parents[3] / "benchmarks/results/home/rules-0.8/home.json"
