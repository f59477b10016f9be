"""The reference without encryption, failure handling or quantisation: gloo's float32 `all_reduce`.

It shows the speed of a plain C++ ring on this machine's loopback. gloo is no competitor: its group is fixed, and one
lost process ends it.
"""

import asyncio
from datetime import timedelta

import torch.distributed as dist

from benchmarks.workers.interface import RoundFigures, Worker, WorkerContext
from swarm.clock import monotonic_s

_TIMEOUT = timedelta(seconds=120)


class GlooWorker(Worker):
    """One rank of a gloo process group."""

    _context: WorkerContext

    async def prepare(self, context: WorkerContext) -> None:
        if context.plan.codec != "float32":
            raise ValueError(f"gloo sends float32 only, not {context.plan.codec}")
        self._context = context
        await asyncio.to_thread(
            dist.init_process_group,
            "gloo",
            init_method=f"file://{context.rendezvous.folder / 'gloo'}",
            rank=context.rank,
            world_size=context.world_size,
            timeout=_TIMEOUT,
        )

    async def round(self) -> RoundFigures:
        called_s = monotonic_s()
        await asyncio.to_thread(dist.all_reduce, self._context.vector)
        self._context.vector.div_(self._context.world_size)
        return RoundFigures(form_s=0.0, data_s=monotonic_s() - called_s, group_size=self._context.world_size)

    async def close(self) -> None:
        dist.destroy_process_group()
