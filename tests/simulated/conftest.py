"""Makes simulated swarms cheaper: many peers in one process check the same signatures, and make many small objects."""

import gc
from collections.abc import Iterator

import pytest

from tests.memo import memoised


@pytest.fixture(autouse=True)
def cheap_swarms() -> Iterator[None]:
    usual = gc.get_threshold()
    gc.set_threshold(20_000)
    with memoised():
        yield
    gc.set_threshold(*usual)
