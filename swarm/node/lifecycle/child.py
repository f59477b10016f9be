"""Starts `python -m swarm.node` in its sandbox. The process then follows orders from its standard input."""

import os
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox import landlock


class Look(msgspec.Struct, frozen=True, tag=True):
    """An order to look at the run, or to wait for a passport after a look (`preflight.py`)."""

    waits: bool


class Become(msgspec.Struct, frozen=True, tag=True):
    """The last order: to run as this node."""

    node: NodeConfig


class Child:
    """A process that can become a node. `control`, `shared_fd` and `file_fd` belong to that node's trainer."""

    def __init__(self, settings: NodeConfig, data: Sequence[Path], shared_fd: int) -> None:
        """The process can open the files that `settings` name, and must not be able to open the folders `data`."""
        temporary = sandbox.temporary_folder()
        self.file_fd = -1
        with suppress(OSError):  # the node itself says what is wrong with the folder
            Path(settings.state).mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=settings.state) as file:
                self.file_fd = os.dup(file.fileno())
        self.sandbox = sandbox.build(settings, temporary, data)
        self.control, node_end = socket.socketpair()
        self.shared_fd = shared_fd
        self._is_node = False
        inherited = {"control_fd": node_end.fileno(), "shared_fd": shared_fd, "lock_fd": settings.lock_fd}
        inherited["file_fd"] = self.file_fd
        self._filled_in = {**inherited, "parent_pid": os.getpid(), "sandbox": self.sandbox.sentence}
        config = msgspec.json.encode(msgspec.structs.replace(settings, **self._filled_in)).decode()
        ruleset = self.sandbox.ruleset
        started: Future[subprocess.Popen[bytes]] = Future()

        def start() -> None:
            try:
                process = subprocess.Popen(
                    # -P: scripts in the current folder must not replace the node's modules
                    [sys.executable, "-P", "-m", "swarm.node", config],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    env={**os.environ, "TMPDIR": str(temporary), "OMP_NUM_THREADS": "1"},
                    pass_fds=[descriptor for descriptor in inherited.values() if descriptor >= 0],
                    preexec_fn=None if ruleset is None else partial(landlock.restrict_self, ruleset),
                )
            except (OSError, subprocess.SubprocessError) as error:
                started.set_exception(error)
            else:
                started.set_result(process)
                process.wait()  # the kernel kills a node whose starting thread has ended

        threading.Thread(target=start, daemon=True).start()
        try:
            self.process = started.result()
        finally:
            node_end.close()
            if ruleset is not None:
                os.close(ruleset)

    def become(self, settings: NodeConfig) -> subprocess.Popen[bytes]:
        """Turns the process into a node, which the caller must end."""
        assert self.process.stdin is not None
        self._is_node = True
        with suppress(BrokenPipeError), self.process.stdin:
            self._order(Become(msgspec.structs.replace(settings, **self._filled_in)))
        return self.process

    def _order(self, order: Look | Become) -> None:
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):  # the process has ended, and its output says why
            self.process.stdin.write(msgspec.json.encode(order) + b"\n")
            self.process.stdin.flush()

    def close(self) -> None:
        """Ends the process, unless it has become a node."""
        if not self._is_node:
            with suppress(BrokenPipeError), self.process:
                self.process.kill()
            self.control.close()
            self.close_vectors()

    def close_vectors(self) -> None:
        """Closes this process's descriptors of the shared vectors: they keep gigabytes of memory or disk."""
        descriptors, self.shared_fd, self.file_fd = (self.shared_fd, self.file_fd), -1, -1
        for descriptor in descriptors:
            if descriptor >= 0:
                os.close(descriptor)
