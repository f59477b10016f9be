"""Makes simulated swarms cheaper, since many peers in one process check the same signatures, and repeatable."""

from collections.abc import Iterator

import pytest

from benchmarks.seeded_masks import seeded_masks
from benchmarks.shared_work import memoised


@pytest.fixture(autouse=True)
def cheap_swarms() -> Iterator[None]:
    with memoised():
        yield


@pytest.fixture(autouse=True)
def repeatable_secure_sums() -> Iterator[None]:
    with seeded_masks(0):
        yield
