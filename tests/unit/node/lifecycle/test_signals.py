"""If nobody reads a program's output any more, it stops without an error, as if its terminal had closed."""

import os
import pty
import signal
from collections.abc import Callable

import pytest

from swarm.node.lifecycle.signals import tolerate_closed_output


@pytest.mark.parametrize("open_channel", [pty.openpty, os.pipe], ids=["terminal", "pipe"])
def test_failed_writes_raise_one_sighup(
    open_channel: Callable[[], tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    read_fd, write_fd = open_channel()
    os.close(read_fd)
    received_signals: list[int] = []
    previous_handler = signal.signal(signal.SIGHUP, lambda number, frame: received_signals.append(number))

    try:
        with os.fdopen(write_fd, "w") as closed_output, monkeypatch.context() as patch:
            patch.setattr("sys.stdout", closed_output)
            with tolerate_closed_output():
                print("goodbye", flush=True)
                print("saved", flush=True)
    finally:
        signal.signal(signal.SIGHUP, previous_handler)

    assert received_signals == [signal.SIGHUP]
