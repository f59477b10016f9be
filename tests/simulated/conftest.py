"""Makes simulated swarms cheaper: many peers in one process check the same signatures."""

from collections.abc import Iterator

import pytest

from benchmarks.shared_work import memoised


@pytest.fixture(autouse=True)
def cheap_swarms() -> Iterator[None]:
    with memoised():
        yield
