"""A toy *engine*, a system under test, for the tests of the benchmark harness.

The plan's `codec` chooses how it behaves in a round:

    honest    averages its vector with the others', through files in the rendezvous folder
    loner     averages with nobody; it says so in odd rounds, and claims a full group in even ones
    raiser    raises an error
    crasher   dies
    silent    never ends the round
    parent    is silent too, and has started an endless child process, which holds a FIFO open
    hoarder   allocates eight bytes for each element
"""

import asyncio
import json
import os
import signal
import subprocess
import sys

import torch

from benchmarks.workers.interface import RoundFigures, WorkerContext

TOY_WORKER = "tests.unit.benchmarks.bench_toy_worker:ToyWorker"
FORM_S = 0.25
DATA_S = 0.5
"""The durations that the engine reports for forming a group and for exchanging data."""
_HOARD_S = 0.3
"""Long enough for the harness, which looks at memory every 50 ms."""


def _start_endless_child() -> None:
    fifo = os.open(os.environ["BENCH_TOY_FIFO"], os.O_WRONLY)
    subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"], pass_fds=(fifo,))
    os.write(fifo, b"up\n")
    os.close(fifo)  # from here on, only the child holds it open


class ToyWorker:
    context: WorkerContext
    rounds = 0

    async def prepare(self, context: WorkerContext) -> None:
        self.context = context
        if context.plan.codec == "parent":
            _start_endless_child()

    async def round(self) -> RoundFigures:
        self.rounds += 1
        behaviour = self.context.plan.codec
        if behaviour == "raiser":
            raise RuntimeError("out of luck\nsecond line")
        if behaviour == "crasher":
            os.kill(os.getpid(), signal.SIGKILL)
        elif behaviour in ("silent", "parent"):
            await asyncio.Event().wait()
        elif behaviour == "honest":
            await self._average()
        elif behaviour == "hoarder":
            hoard = torch.ones(self.context.vector.numel(), dtype=torch.float64)
            await asyncio.sleep(_HOARD_S)
            del hoard

        admits_being_alone = behaviour == "loner" and self.rounds % 2 == 1
        group_size = 1 if admits_being_alone else self.context.world_size
        return RoundFigures(form_s=FORM_S, data_s=DATA_S, group_size=group_size)

    async def collect(self) -> None:
        """The average is in place already."""

    async def close(self) -> None:
        pass

    async def _average(self) -> None:
        rendezvous = self.context.rendezvous
        rendezvous.publish(f"{self.rounds}-{self.context.rank}", json.dumps(self.context.vector.tolist()))
        texts = [await rendezvous.read(f"{self.rounds}-{rank}") for rank in range(self.context.world_size)]
        self.context.vector.copy_(torch.tensor([json.loads(text) for text in texts]).mean(dim=0))
