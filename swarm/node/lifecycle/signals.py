"""Turns Ctrl+C, SIGTERM and a closed terminal into a clean stop of a peer or a bootstrap node."""

import asyncio
import errno
import os
import signal
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from types import FrameType
from typing import Any, TextIO, cast

from swarm.platform.processes import HANG_UP, hang_up


def stop_on_signals(stop: Callable[[], object]) -> None:
    """Call `stop` on Ctrl+C, SIGTERM and SIGHUP from now on.

    A second call of `stop` cuts the clean stop short. SIGHUP is therefore ignored once a stop has begun, so that
    closing the terminal does not interrupt it.
    """
    is_stopping = False

    def handle(number: int, _: FrameType | None) -> None:
        nonlocal is_stopping
        if number == HANG_UP and is_stopping:
            return
        is_stopping = True
        stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, handle)
    if signal.getsignal(HANG_UP) is not signal.SIG_IGN:  # Under nohup, the signal must stay ignored.
        signal.signal(HANG_UP, handle)


def stop_in_loop(stop: Callable[[], object]) -> None:
    """Do the same as `stop_on_signals`, but call `stop` from the running event loop."""
    loop = asyncio.get_running_loop()

    def schedule_stop() -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(stop)

    stop_on_signals(schedule_stop)


@contextmanager
def tolerate_closed_output() -> Generator[None]:
    """Treat a closed stdout or stderr as a hang-up, because a write error would end the peer without a clean stop."""
    stdout = cast(TextIO, _HangUpOnClose(sys.stdout))
    stderr = cast(TextIO, _HangUpOnClose(sys.stderr))
    with redirect_stdout(stdout), redirect_stderr(stderr):
        yield


class _HangUpOnClose:
    """A wrapper for a standard stream that sends this process SIGHUP, instead of raising, once nobody reads it.

    Waiting for the system's own signal is not enough: writes to a closed terminal fail before it arrives, and a closed
    pipe sends none.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        with self._unless_closed():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with self._unless_closed():
            self._stream.flush()

    @contextmanager
    def _unless_closed(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EPIPE):
                raise
            # Later writes, including the flush at exit, must not fail again.
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, self._stream.fileno())
            os.close(devnull)
            hang_up()
