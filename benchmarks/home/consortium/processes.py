"""Runs blocking code, such as the real gateway and the real job, in the virtual time of an event loop.

Each simulated thread is a real one, but only the loop or one of them runs at any moment. A thread runs until it waits
for an `Event`, and the loop resumes it later. So computing takes no virtual time, and every run has the same order.
"""

# pyright: reportPrivateUsage=false
import asyncio
import threading
from collections.abc import Callable

_current = threading.local()


class _Killed(BaseException):
    """Unwinds a thread whose process has ended. Every further wait raises it again."""


class Process:
    """Some threads that end together, as at a time limit or a power cut."""

    def __init__(self) -> None:
        self.threads: list[Thread] = []
        self.is_killed = False
        self.result: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self, main: Callable[[], object]) -> None:
        """Run a function to its end, and raise the first error of any thread. Cancelling this kills all threads."""

        def run_main() -> None:
            main()
            if not self.result.done():
                self.result.set_result(None)

        Thread(target=run_main, process=self).start()
        try:
            await self.result
        finally:
            self.is_killed = True
            for thread in list(self.threads):
                thread.resume()


class Thread:
    """Stands in for `threading.Thread`. By default it belongs to the process of the thread that creates it."""

    def __init__(self, *, target: Callable[[], object], daemon: bool = True, process: Process | None = None) -> None:
        self.process = process or _current_thread().process
        self._target = target
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, daemon=daemon)
        self._ended = Event()
        # The loop and the thread each wait for one of these locks, which the other releases.
        self._threads_turn = threading.Lock()
        self._loops_turn = threading.Lock()
        self._threads_turn.acquire()
        self._loops_turn.acquire()

    def start(self) -> None:
        self.process.threads.append(self)
        self._thread.start()
        self._loop.call_soon(self.resume)

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def join(self) -> None:
        self._ended.wait()

    def resume(self) -> None:
        """Let the thread run until it waits or ends. Only the loop calls this."""
        if self.is_alive():
            self._threads_turn.release()
            self._loops_turn.acquire()

    def suspend(self) -> None:
        """Let the loop run until it resumes this thread, which must be the caller."""
        self._loops_turn.release()
        self._threads_turn.acquire()

    def _run(self) -> None:
        self._threads_turn.acquire()
        _current.thread = self
        asyncio._set_running_loop(self._loop)  # the loop stands still, so this thread may use it
        try:
            if not self.process.is_killed:
                self._target()
        except _Killed:
            pass
        except Exception as error:  # noqa: BLE001 - `Process.run` raises it
            if not self.process.result.done():
                self.process.result.set_exception(error)
        finally:
            self.process.threads.remove(self)
            self._ended.set()
            self._loops_turn.release()


class Event:
    """Stands in for `threading.Event`. Only simulated threads may wait for it, but the loop may set it too."""

    def __init__(self) -> None:
        self._is_set = False
        self._wake_ups: dict[Thread, asyncio.Handle | None] = {}
        """The waiting threads, each with the call that will resume it."""

    def is_set(self) -> bool:
        return self._is_set

    def clear(self) -> None:
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        for thread, wake_up in self._wake_ups.items():
            if wake_up is not None:
                wake_up.cancel()
            self._wake_ups[thread] = asyncio.get_running_loop().call_soon(thread.resume)

    def wait(self, timeout: float | None = None) -> bool:
        thread = _current_thread()
        if not (self._is_set or thread.process.is_killed):
            loop = asyncio.get_running_loop()
            self._wake_ups[thread] = None if timeout is None else loop.call_later(timeout, thread.resume)
            thread.suspend()
            wake_up = self._wake_ups.pop(thread)
            if wake_up is not None:
                wake_up.cancel()
        if thread.process.is_killed:
            raise _Killed
        return self._is_set


def sleep(seconds: float) -> None:
    """Let the calling simulated thread wait."""
    Event().wait(seconds)


def current_process() -> Process:
    """Return the process of the calling simulated thread."""
    return _current_thread().process


def _current_thread() -> Thread:
    return _current.thread
