"""Fixtures for the tests of metrics services."""

from collections.abc import Iterator

import pytest

from tests.lab.ecosystem.stand_in import StandIn


@pytest.fixture
def service() -> Iterator[StandIn]:
    """An HTTP server on loopback that answers like W&B and Trackio, and keeps the requests that it has received."""
    with StandIn() as server:
        yield server
