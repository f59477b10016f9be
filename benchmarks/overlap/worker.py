"""One peer of `tapestry bench overlap`: a real engine with a stand-in trainer, which gets no vectors from the bench."""

import asyncio
from typing import TypeVar

import numpy as np
import torch

from benchmarks.engines.tapestry_peer import meet
from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.harness import BenchError
from benchmarks.overlap.charter import charter_for
from benchmarks.overlap.trainer import StandInTrainer
from benchmarks.workers.interface import CommitFigures, Seat, Worker
from swarm import events
from swarm.clock import process_s
from swarm.node.engine import Engine
from swarm.node.lifecycle.heap import keep_freed_chunks
from swarm.storage.chunk_stores import ChunkStores

_Found = TypeVar("_Found")


class OverlapWorker:
    """The first call of `round` starts the engine, which then runs by itself. Each call returns the next commit's
    figures.
    """

    _engine: Engine
    _trainer: StandInTrainer
    _listening: asyncio.Task[None]
    _running: asyncio.Task[None] | None = None

    async def prepare(self, seat: Seat) -> None:
        assert seat.site.played is not None
        played = seat.site.played
        torch.set_num_threads(1)
        keep_freed_chunks()
        self._commits = asyncio.Queue[CommitFigures]()
        self._footing = await meet(seat, lambda _, cards, __: charter_for(played, cards))
        run = self._footing.run
        self._trainer = await StandInTrainer.start(played, run, self._footing.charter_bytes)
        store = VolatileStore()
        store.chunks = ChunkStores(bases=self._trainer.link.shared.bases)
        vectors = 1 + run.rule.vectors
        await store.save_snapshot(0, tuple(np.zeros(played.parameters, np.float32) for _ in range(vectors)))
        self._engine = self._footing.engine(store, self._watch, self._footing.transport)
        await self._engine.start(self._footing.peers)
        self._listening = asyncio.create_task(self._trainer.link.listen())
        await self._first_of(self._trainer.link.hello)

    async def round(self) -> CommitFigures:
        if self._running is None:
            self._running = asyncio.create_task(self._engine.run(self._trainer.link, None))
        return await self._first_of(asyncio.ensure_future(self._commits.get()), self._running)

    async def collect(self) -> None:
        """Nothing to do: the mean of noise is not checked."""

    async def close(self) -> None:
        if self._running is not None:
            self._running.cancel()
        self._listening.cancel()
        self._trainer.stop()
        await self._engine.leave()
        await self._footing.leave()

    async def _first_of(self, wanted: "asyncio.Future[_Found]", *others: asyncio.Task[None]) -> _Found:
        """Returns the result of `wanted`. Raises if the engine or its trainer ends before."""
        await asyncio.wait([wanted, self._listening, *others], return_when=asyncio.FIRST_COMPLETED)
        for task in (self._listening, *others):
            if task.done():
                task.result()
                raise BenchError("a stand-in trainer has ended")
        return wanted.result()

    def _watch(self, event: events.AnyEvent) -> None:
        if not isinstance(event, events.RoundCommitted):
            return
        context = self._engine.ctx
        assert context is not None
        decided = context.archive.committed(event.round)
        assert decided is not None
        bitmaps = decided.value.contributors
        self._commits.put_nowait(
            CommitFigures(
                round=event.round,
                at_s=process_s(),
                computed_s=self._trainer.computed_s(),
                waited_s=self._trainer.waited_s,
                planned_steps=context.run.charter.training.round_steps,
                round_s=event.seconds,
                parts=len(bitmaps) * len(self._footing.peers),
                counted_parts=sum(int.from_bytes(bitmap, "little").bit_count() for bitmap in bitmaps),
            )
        )


def make_worker() -> Worker:
    return OverlapWorker()
