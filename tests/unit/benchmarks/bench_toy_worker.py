"""An engine for the harness's own tests: averages through files in the rendezvous folder.

Its codec names its behaviour: `honest` averages; `loner` averages with nobody and says so; `liar` averages
with nobody and claims a full group; `raiser` raises in its first round; `crasher` dies in it; `silent` never
ends it; `parent` starts a process that would run for ever and tells a FIFO; `hoarder` fills eight bytes an element.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys

import torch

from benchmarks.workers.interface import RoundFigures, WorkerContext

_SEEN_S = 0.3
"""The harness looks at memory every 50 ms."""


class ToyWorker:
    participant: WorkerContext
    rounds = 0

    async def prepare(self, participant: WorkerContext) -> None:
        self.participant = participant
        if participant.plan.codec == "parent":
            fifo = os.open(os.environ["BENCH_TOY_FIFO"], os.O_WRONLY)
            endless = "import signal; signal.pause()"
            command = [sys.executable, "-c", endless]
            subprocess.Popen(command, pass_fds=(fifo,))  # noqa: ASYNC220 (nothing else is on this loop yet)
            os.write(fifo, b"up\n")
            os.close(fifo)  # from here on only the endless process holds it open

    async def round(self) -> RoundFigures:
        self.rounds += 1
        match self.participant.plan.codec:
            case "raiser":
                raise RuntimeError("out of luck\nsecond line")
            case "crasher":
                os.kill(os.getpid(), signal.SIGKILL)
            case "silent" | "parent":
                await asyncio.Event().wait()
            case "honest":
                await self._average()
            case "hoarder":
                hoard_N = torch.ones(self.participant.vector.numel(), dtype=torch.float64)
                await asyncio.sleep(_SEEN_S)
                del hoard_N
            case _:
                pass
        alone = self.participant.plan.codec == "loner"
        return RoundFigures(form_s=0.25, data_s=0.5, group_size=1 if alone else self.participant.world_size)

    async def collect(self) -> None:
        """The average is in place already."""

    async def close(self) -> None:
        pass

    async def _average(self) -> None:
        place = self.participant.rendezvous
        place.publish(f"{self.rounds}-{self.participant.rank}", json.dumps(self.participant.vector.tolist()))
        texts = [await place.read(f"{self.rounds}-{rank}") for rank in range(self.participant.world_size)]
        self.participant.vector.copy_(torch.tensor([json.loads(text) for text in texts]).mean(dim=0))
