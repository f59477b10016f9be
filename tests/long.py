"""Marks for tests that `make test` leaves out: `make test-long` runs LONG ones, `make lab NAME=cases` LAB ones."""

import os
from collections.abc import Iterable

import pytest

LONG = pytest.mark.long
LAB = pytest.mark.lab
IS_THOROUGH = os.environ.get("TAPESTRY_THOROUGH") == "1"
"""Whether property tests draw all their examples, with a new seed: `make lab NAME=properties`."""


def example_count(thorough: int) -> int:
    """Examples of a property test: a third of them in CI."""
    return thorough if IS_THOROUGH else max(10, thorough // 3)


def long_after(count: int, cases: Iterable[object]) -> list[object]:
    """These cases as parameters, all but the first `count` of them LONG. A tuple holds several parameters."""
    return _marked_after(count, cases, LONG)


def lab_after(count: int, cases: Iterable[object]) -> list[object]:
    """The same with LAB, for more seeds and sizes of one behaviour."""
    return _marked_after(count, cases, LAB)


def _marked_after(count: int, cases: Iterable[object], mark: pytest.MarkDecorator) -> list[object]:
    return [
        case if place < count else pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=mark)
        for place, case in enumerate(cases)
    ]
