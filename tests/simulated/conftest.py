"""All simulated peers of a test share their checks of signatures."""

from collections.abc import Iterator

import pytest

from tests.memo import memoised


@pytest.fixture(autouse=True)
def shared_signature_checks() -> Iterator[None]:
    with memoised():
        yield
