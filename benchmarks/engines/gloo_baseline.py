"""The reference without encryption, failure handling or quantisation: gloo's float32 `all_reduce`.

It shows the speed of a plain C++ ring on this machine's loopback. gloo is no competitor: its group is fixed, and one
lost process ends it.
"""

import asyncio
from datetime import timedelta

import torch.distributed as dist

from benchmarks.workers.interface import RoundFigures, Seat, Worker
from swarm.clock import monotonic_s

_TIMEOUT = timedelta(seconds=120)


class GlooWorker(Worker):
    """One rank of a gloo process group."""

    _seat: Seat

    async def prepare(self, seat: Seat) -> None:
        if seat.plan.codec != "float32":
            raise ValueError(f"gloo sends float32 only, not {seat.plan.codec}")
        self._seat = seat
        await asyncio.to_thread(
            dist.init_process_group,
            "gloo",
            init_method=f"file://{seat.rendezvous.folder / 'gloo'}",
            rank=seat.rank,
            world_size=seat.world,
            timeout=_TIMEOUT,
        )

    async def round(self) -> RoundFigures:
        called_s = monotonic_s()
        await asyncio.to_thread(dist.all_reduce, self._seat.vector)
        self._seat.vector.div_(self._seat.world)
        return RoundFigures(form_s=0.0, data_s=monotonic_s() - called_s, group_size=self._seat.world)

    async def close(self) -> None:
        dist.destroy_process_group()
