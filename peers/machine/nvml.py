"""Queries NVIDIA's driver for its cards and their load, with a time limit. Imports no torch.

A call of NVML, the driver's management library, can hang for ever, for example after a suspend, and no thread can
cancel it. The calls therefore run in a child process (`nvml_worker.py`), which can be abandoned.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec
import psutil

from swarm.clock import unix_s
from swarm.platform import desktop
from swarm.platform.processes import start_child
from swarm.platform.program import Program
from swarm.platform.sockets import wait_for_pipe

TIMEOUT_S = 10.0
_EXIT_TIMEOUT_S = 1.0
_SAMPLE_WINDOW_S = 1.0
_WSL_LIBRARIES = "usr/lib/wsl/lib"

Problem = Literal["no_library", "version_mismatch", "card_lost", "timeout", "other"]


@dataclass(frozen=True)
class Card:
    """An NVIDIA GPU."""

    name: str
    capability: int | None
    """The compute capability, such as 75 for 7.5, or None if the driver does not report it."""
    uuid: str = ""

    def __str__(self) -> str:
        return self.name if self.capability is None else f"{self.name} (compute capability {self.capability / 10})"


@dataclass(frozen=True)
class Load:
    """How much of a GPU is in use."""

    used_bytes: int
    free_bytes: int
    busy_percent: int
    """The utilisation by programs other than the trainer; 0 if unknown."""


@dataclass(frozen=True)
class Answer:
    """The result of a query. Fields that were not asked for are empty, and so are all results after a problem."""

    version: str = ""
    """The driver's version, such as "580.65.06"."""
    cards: tuple[Card, ...] = ()
    loads: tuple[Load, ...] = ()
    problem: Problem | None = None
    error: str = ""
    """A description of the problem."""


class Nvml:
    """A connection to NVML for one thread. A query starts the child process if necessary, and `close` ends it."""

    def __init__(self, root: Path = Path("/"), *, keeps_session: bool = False) -> None:
        """Prepare the connection.

        Args:
            root: Where the system's files are looked for.
            keeps_session: Whether NVML stays open between queries, which makes them faster, but keeps the cards awake.
        """
        self._root = root
        self._keeps_session = keeps_session
        self._worker: subprocess.Popen[bytes] | None = None
        self._killed: subprocess.Popen[bytes] | None = None

    def cards(self) -> Answer:
        """Query the driver's version and its cards."""
        return self._ask({"query": "cards"})

    def loads(self, uuids: Sequence[str], *, has_trainer: bool) -> Answer:
        """Query the load of some cards.

        Args:
            uuids: The cards as torch names them; empty for all. Indices would not do, because CUDA counts the fastest
                card first, while NVML counts by PCI address.
            has_trainer: Whether a trainer keeps the cards busy. Only programs that draw graphics count then.
        """
        since_us = round((unix_s() - _SAMPLE_WINDOW_S) * 1e6) if has_trainer else None
        # Under Windows' driver model, a process that only computes may be listed among those that draw graphics.
        own_processes = psutil.Process().children(recursive=True) if desktop.IS_WINDOWS and has_trainer else []
        own_pids = [process.pid for process in own_processes]
        return self._ask({"query": "loads", "uuids": uuids, "graphics_since_us": since_us, "own_pids": own_pids})

    def close(self) -> None:
        """End the child process, without waiting for one that is stuck in the driver."""
        worker = self._worker
        if worker is None:
            return
        self._worker = None
        worker.kill()
        self._killed = worker
        for pipe in filter(None, (worker.stdin, worker.stdout)):
            pipe.close()
        with suppress(subprocess.TimeoutExpired):
            worker.wait(_EXIT_TIMEOUT_S)

    def _ask(self, request: dict[str, object]) -> Answer:
        timed_out = Answer(problem="timeout", error=f"no answer within {TIMEOUT_S:g} s")
        # A process that is stuck in the kernel survives SIGKILL. Any further one would get stuck behind it.
        if self._killed is not None and self._killed.poll() is None:
            return timed_out
        try:
            if self._worker is None:
                self._worker = self._start()
            worker = self._worker
            assert worker.stdin is not None and worker.stdout is not None
            session = {"keeps_session": self._keeps_session}
            os.write(worker.stdin.fileno(), msgspec.json.encode(request | session) + b"\n")
            if not wait_for_pipe(worker.stdout.fileno(), TIMEOUT_S):
                self.close()
                return timed_out
            return msgspec.json.decode(worker.stdout.readline(), type=Answer)
        except OSError, msgspec.DecodeError:
            self.close()
            return Answer(problem="other", error="the process that queries it has failed")

    def _start(self) -> subprocess.Popen[bytes]:
        environment = dict(os.environ)
        # Under WSL2, only the library that Windows provides works, even if a Linux package has installed another.
        wsl_libraries = self._root / _WSL_LIBRARIES
        if wsl_libraries.is_dir():
            folders = (str(wsl_libraries), environment.get("LD_LIBRARY_PATH"))
            environment["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, folders))
        program = Program(
            (sys.executable, "-P", str(Path(__file__).with_name("nvml_worker.py"))),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=environment,
        )
        return start_child(program)
