"""Fixtures for the tests of swarms under faults."""

from collections.abc import Iterator

import pytest

from tests.faulty_owner import OwnerFault, faulty_owners


@pytest.fixture
def owner_fault() -> Iterator[OwnerFault]:
    """A fault that makes a peer multiply the means of its chunks, once the test sets a factor for it."""
    with faulty_owners() as fault:
        yield fault
