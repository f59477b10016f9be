"""Runs trainings in parallel, each in a process with one thread, and caches their results on disk.

    with Pool(print) as pool:
        results = pool.results(jobs)  # or, inside a search: await pool.result(job)

A job is a frozen `msgspec.Struct` with all settings that affect its result. The cache's key covers those settings, the
relevant source code and the versions of the main libraries.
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
from typing import Protocol, Self

import msgspec
import torch

from benchmarks.harness import ProgressLog
from peers.machine.device import is_out_of_memory
from swarm.errors import TapestryError
from swarm.node.lifecycle.heap import keep_freed_chunks
from swarm.platform.machine import allowed_cores

_KEPT_BYTES = 2**30
"""How much freed memory a training's process keeps for reuse, instead of returning it to the system."""

STEP_SOURCES = (
    "benchmarks.scaling.jobs",
    "benchmarks.scaling.training",
    "peers.training",
    "peers.models",
    "peers.data",
    "swarm.charter.manifest",
)
"""The code that decides the result of a data-parallel training. Whole packages, so that no new file is missed."""
SWARM_SOURCES = (
    *STEP_SOURCES,
    "swarm.diloco",
    "swarm.chain.run",
    "swarm.chain.token_limit",
    "swarm.chain.token_weights",
    "swarm.vector",
    "swarm.reduce",
)


class Job(Protocol):
    """One training."""

    @property
    def label(self) -> str: ...

    @property
    def sources(self) -> tuple[str, ...]:
        """The modules and packages whose code decides the result."""
        ...

    def run(self) -> tuple[float, ...]:
        """Train, and return the scores. The last one is shown as progress."""
        ...


class Trained(msgspec.Struct, frozen=True):
    """The result of a job."""

    scores: tuple[float, ...]
    cpu_s: float


class Pool:
    """A pool of processes that trains each distinct job at most once."""

    def __init__(self, notify: ProgressLog, cache_folder: Path | None = None, processes: int | None = None) -> None:
        """Create the pool. By default it caches nothing on disk, and has one process for each processor."""
        self._say = notify
        self._folder = cache_folder
        processes = processes or allowed_cores()
        self._executor = ProcessPoolExecutor(processes, multiprocessing.get_context("spawn"), _prepare_process)
        self._requests: dict[Job, asyncio.Future[Trained]] = {}
        self.trained: list[Trained] = []
        self.cached: list[Trained] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._executor.shutdown(cancel_futures=True)

    def results(self, jobs: Iterable[Job]) -> list[Trained]:
        """Return the result of each job. Raises TapestryError if a process dies or runs out of memory."""

        async def gather_results() -> list[Trained]:
            return await asyncio.gather(*map(self.result, jobs))

        return asyncio.run(gather_results())

    async def result(self, job: Job) -> Trained:
        """Return the result of one job. Raises TapestryError if its process dies or runs out of memory."""
        if job not in self._requests:
            self._requests[job] = asyncio.ensure_future(self._load_or_train(job))
        return await self._requests[job]

    async def _load_or_train(self, job: Job) -> Trained:
        path = None if self._folder is None else self._folder / f"{cache_key(job)}.json"
        if path is not None:
            with suppress(OSError, msgspec.DecodeError):
                cached = msgspec.json.decode(path.read_bytes(), type=Trained)
                self.cached.append(cached)
                self._report(job, cached, "from the cache")
                return cached

        try:
            trained = await asyncio.get_running_loop().run_in_executor(self._executor, _train, job)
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
        self._report(job, trained, f"in {trained.cpu_s:.0f} s")
        return trained

    def _report(self, job: Job, trained: Trained, origin: str) -> None:
        done = len(self.trained) + len(self.cached)
        self._say(f"{done} of {len(self._requests)} so far: {job.label}: {trained.scores[-1]:.4f} {origin}")


def _prepare_process() -> None:
    torch.set_num_threads(1)  # one thread also gives the same bits each time
    keep_freed_chunks(_KEPT_BYTES)  # otherwise each pass would pay page faults for its activations


def _train(job: Job) -> Trained:
    before = os.times()
    scores = job.run()
    after = os.times()
    return Trained(scores, after.user + after.system - before.user - before.system)


def cache_key(job: Job) -> str:
    """Return a job's key in the cache."""
    versions = [metadata.version(name) for name in ("torch", "transformers", "numpy")]
    code = [_digest(name) for name in job.sources]
    return hashlib.sha256(msgspec.json.encode([type(job).__name__, job, code, versions])).hexdigest()


@cache
def _digest(name: str) -> str:
    """Hash the code of a module or a package, ignoring comments and docstrings. It raises if the name is gone."""
    module_file = Path(inspect.getfile(import_module(name)))
    is_package = module_file.name == "__init__.py"
    paths = sorted(module_file.parent.rglob("*.py")) if is_package else [module_file]
    digest = hashlib.sha256()
    for path in paths:
        tree = ast.parse(path.read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
                node.value = ast.Constant("")
        digest.update(ast.unparse(tree).encode())
    return digest.hexdigest()
