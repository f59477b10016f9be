"""While a benchmark cleans up, Ctrl+C is deferred until it has finished."""

import signal
from collections.abc import Iterator

import pytest

from benchmarks.workers.control import defer_ctrl_c


@pytest.fixture
def _ctrl_c_interrupts() -> Iterator[None]:
    """Programs that a shell starts in the background ignore Ctrl+C."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("_ctrl_c_interrupts")
def test_ctrl_c_waits_for_the_end_of_the_block() -> None:
    steps: list[str] = []

    with pytest.raises(KeyboardInterrupt), defer_ctrl_c():
        signal.raise_signal(signal.SIGINT)
        steps.append("first step")
        signal.raise_signal(signal.SIGINT)
        steps.append("second step")

    assert steps == ["first step", "second step"]
