"""Fixtures for all tests of `peers/running`."""

import signal
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def restored_signal_handlers() -> Iterator[None]:
    """A peer that starts in this process installs its own handlers, which must not outlive the test."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
