"""Runs trainings side by side, each in a process with one thread, and keeps their results on disk.

    with Pool(say) as pool:
        results = pool.results(jobs)            or, in a search:  await pool.result(job)

A job is a frozen `msgspec.Struct` that holds everything which decides its result.
"""

import ast
import asyncio
import hashlib
import inspect
import multiprocessing
import os
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from functools import cache
from importlib import import_module, metadata
from pathlib import Path
from typing import Any, Protocol, Self

import msgspec
import torch

from benchmarks.harness import ProgressLog
from peers.machine.device import is_out_of_memory
from swarm.errors import TapestryError
from swarm.node.lifecycle.heap import keep_freed_chunks

_KEPT_BYTES = 2**30

STEP_SOURCES = (
    "benchmarks.scaling.jobs",
    "benchmarks.scaling.training",
    "peers.training",
    "peers.models",
    "peers.data",
    "swarm.charter.manifest",
)
"""The code that decides the result of a data-parallel training. Whole packages, so that no new file is missed."""
SWARM_SOURCES = (*STEP_SOURCES, "swarm.diloco", "swarm.chain.run", "swarm.vector", "swarm.reduce")


class Job(Protocol):
    """One training."""

    @property
    def label(self) -> str: ...

    @property
    def sources(self) -> tuple[str, ...]:
        """The modules and packages whose code decides the result."""
        ...

    def run(self) -> tuple[float, ...]:
        """Trains, and returns the scores. The last one is shown as progress."""
        ...


class Trained(msgspec.Struct, frozen=True):
    scores: tuple[float, ...]
    cpu_s: float


class Pool:
    """Trains each job one time at most."""

    def __init__(self, say: ProgressLog, cache_folder: Path | None = None, processes: int | None = None) -> None:
        """By default no result is kept on disk, and each processor gets a process."""
        self._say, self._folder = say, cache_folder
        processes = processes or len(os.sched_getaffinity(0))
        self._executor = ProcessPoolExecutor(processes, multiprocessing.get_context("spawn"), _prepare)
        self._asked: dict[Job, asyncio.Future[Trained]] = {}
        self.trained: list[Trained] = []
        self.cached: list[Trained] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._executor.shutdown(cancel_futures=True)

    def results(self, jobs: Iterable[Job]) -> list[Trained]:
        """The result of each job. Raises TapestryError."""

        async def gathered() -> list[Trained]:
            return await asyncio.gather(*map(self.result, jobs))

        return asyncio.run(gathered())

    async def result(self, job: Job) -> Trained:
        """Raises TapestryError."""
        if job not in self._asked:
            self._asked[job] = asyncio.ensure_future(self._found(job))
        return await self._asked[job]

    async def _found(self, job: Job) -> Trained:
        path = None if self._folder is None else self._folder / f"{_key(job)}.json"
        if path is not None:
            with suppress(OSError, msgspec.DecodeError):
                self.cached.append(msgspec.json.decode(path.read_bytes(), type=Trained))
                return self._told(job, self.cached[-1], "from the cache")
        try:
            trained = await asyncio.get_running_loop().run_in_executor(self._executor, _trained, job)
        except BrokenProcessPool:
            raise TapestryError("a training's process has died: free some memory, and run the command again") from None
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            raise TapestryError(f"the memory is too small for {job.label}: free some, or measure fewer peers") from None
        self.trained.append(trained)
        if path is not None:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(msgspec.json.encode(trained))
            except OSError as error:
                self._say(f"this result is not kept, since {path.parent} cannot be written ({error.strerror})")
        return self._told(job, trained, f"in {trained.cpu_s:.0f} s")

    def _told(self, job: Job, trained: Trained, how: str) -> Trained:
        done = len(self.trained) + len(self.cached)
        self._say(f"{done} of {len(self._asked)} so far: {job.label}: {trained.scores[-1]:.4f} {how}")
        return trained


def _prepare() -> None:
    torch.set_num_threads(1)  # one core, and the same bits each time
    keep_freed_chunks(_KEPT_BYTES)  # or each pass pays page faults for its activations


def _trained(job: Job) -> Trained:
    before = os.times()
    scores = job.run()
    after = os.times()
    return Trained(scores, after.user + after.system - before.user - before.system)


def _key(job: Job) -> str:
    versions = [metadata.version(name) for name in ("torch", "transformers", "numpy")]
    code = [_digest(name) for name in job.sources]
    return hashlib.sha256(msgspec.json.encode([type(job).__name__, job, code, versions])).hexdigest()


@cache
def _digest(name: str) -> str:
    """Of the code of a module or a package, without comments and docstrings. A name that is gone fails here."""
    digest, file = hashlib.sha256(), Path(inspect.getfile(import_module(name)))
    for path in sorted(file.parent.rglob("*.py")) if file.name == "__init__.py" else [file]:
        tree = ast.parse(path.read_bytes())
        for node in ast.walk(tree):
            statement: Any = node
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
                statement.value = ast.Constant("")
        digest.update(ast.unparse(tree).encode())
    return digest.hexdigest()
