"""If nobody reads a program's output any more, it stops without an error, as if its terminal had closed."""

import os
import pty
import signal
from collections.abc import Callable

import pytest

from swarm.node.lifecycle.signals import tolerate_closed_output


@pytest.mark.parametrize("opened", [pty.openpty, os.pipe])
def test_failed_write_raises_sighup(opened: Callable[[], tuple[int, int]], monkeypatch: pytest.MonkeyPatch) -> None:
    heard: list[int] = []
    reader, writer = opened()
    os.close(reader)
    before = signal.signal(signal.SIGHUP, lambda number, _: heard.append(number))
    try:
        with os.fdopen(writer, "w") as stream, monkeypatch.context() as patch:
            patch.setattr("sys.stdout", stream)
            with tolerate_closed_output():
                print("goodbye", flush=True)
                print("saved", flush=True)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert heard == [signal.SIGHUP]
