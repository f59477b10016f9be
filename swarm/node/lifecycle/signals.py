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


def stop_on_signals(stop: Callable[[], object]) -> None:
    """From now on these signals call `stop`. A second call hurries the peer, so a closed terminal never makes one."""
    is_stopping = False

    def handle(number: int, _: FrameType | None) -> None:
        nonlocal is_stopping
        if number != signal.SIGHUP or not is_stopping:
            is_stopping = True
            stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, handle)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup
        signal.signal(signal.SIGHUP, handle)


def stop_in_loop(stop: Callable[[], object]) -> None:
    """The same for a program that runs an event loop: the loop calls `stop`."""
    loop = asyncio.get_running_loop()
    stop_on_signals(lambda: loop.is_closed() or loop.call_soon_threadsafe(stop))


@contextmanager
def outlasting_output() -> Generator[None]:
    """Takes output that nobody reads any more for a hang-up. Its error would end the peer without a hand-over."""
    out, errors = (cast(TextIO, _Outlasting(stream)) for stream in (sys.stdout, sys.stderr))
    with redirect_stdout(out), redirect_stderr(errors):
        yield


class _Outlasting:
    """A standard stream. A closed terminal fails before its SIGHUP arrives, and a closed pipe sends none."""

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
            nothing = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nothing, self._stream.fileno())
            os.close(nothing)
            os.kill(os.getpid(), signal.SIGHUP)
