"""The most memory that a peer's processes hold at once: private memory, and shared memory counted once."""

import threading
from contextlib import suppress

from benchmarks.process_group import memory_bytes
from tests.processes.processes import command_line, descendants

_EVERY_S = 0.1
_PARTS = {"swarm.node": "node", "peers.training.trainer": "trainer", "p2pd": "p2pd"}


class Watch:
    """Looks at a process and all its descendants, in a thread of its own, until `end`."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._ended = threading.Event()
        self.peak_bytes = 0
        """Peak of all processes together."""
        self._peaks: dict[str, int] = {}
        self._thread = threading.Thread(target=self._look, daemon=True)
        self._thread.start()

    @property
    def by_process(self) -> str:
        """Each process's own peak; vectors that node and trainer share are in both."""
        return ", ".join(f"{name} {peak / 1e9:.2f}" for name, peak in sorted(self._peaks.items()))

    def end(self) -> None:
        self._ended.set()
        self._thread.join()

    def _look(self) -> None:
        while not self._ended.wait(_EVERY_S):
            with suppress(OSError):
                pids = (self._pid, *descendants(self._pid))
                self.peak_bytes = max(self.peak_bytes, memory_bytes(pids))
                for pid in pids:
                    words = command_line(pid)
                    name = next((name for part, name in _PARTS.items() if part in words), "command")
                    self._peaks[name] = max(self._peaks.get(name, 0), memory_bytes((pid,)))
