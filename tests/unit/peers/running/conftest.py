"""Fixtures for all tests of `peers/running`."""

import signal
from collections.abc import Iterator

import pytest

from swarm.platform.processes import STOP_SIGNALS


@pytest.fixture(autouse=True)
def restored_signal_handlers() -> Iterator[None]:
    """A peer that starts in this process installs its own handlers, which must not outlive the test."""
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
