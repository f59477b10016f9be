"""One peer of a state bench: a donor with a state of random numbers, or the newcomer that downloads it.

A donor is a whole engine and also averages vectors, as in the other benches. The newcomer's `round` downloads the state
as `Engine.start` does: `CatchUp` from nothing, with a real disk.
"""

import numpy as np
import torch

from benchmarks.engines.lying_transport import with_corruption
from benchmarks.engines.tapestry_peer import bench_charter, connect_peers
from benchmarks.engines.tapestry_worker import TapestryWorker
from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.workers import sample
from benchmarks.workers.interface import JoinFigures, Worker, WorkerContext
from swarm import events
from swarm.charter import passport as passports
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.storage.store import DiskStore
from swarm.sync.catchup import CatchUp
from swarm.sync.partial import DownloadStore


class Donor(TapestryWorker):
    async def prepare(self, context: WorkerContext) -> None:
        await self._begin(context, await connect_peers(context, bench_charter, _base), VolatileStore())


class Liar(TapestryWorker):
    """A donor that gives only wrong pieces of the state."""

    async def prepare(self, context: WorkerContext) -> None:
        setup = await connect_peers(context, bench_charter, _base)
        await self._begin(context, setup, VolatileStore(), with_corruption(setup.transport))


class Newcomer(Worker):
    """A peer without a state."""

    _complete_s = 0.0

    async def prepare(self, context: WorkerContext) -> None:
        self._setup = await connect_peers(context, bench_charter, _base, is_late=True)
        self._folder = context.rendezvous.folder / "newcomer"

    async def round(self) -> JoinFigures:
        """Downloads the state once."""
        setup, run = self._setup, self._setup.run
        hello = wire.Hello(run.id, passports.encode(setup.passport))
        transport = AuditedTransport(setup.transport, setup.ledger, setup.gate().protocol_permit)
        catching = CatchUp(
            run,
            DiskStore(self._folder),
            Caller(transport, hello),
            setup.peers,
            DownloadStore(run, self._folder / "download", lambda _: None),
            self._watch,
        )
        began_s = monotonic_s()
        caught = await catching.run(None)
        ready_s = monotonic_s()
        head = caught.head
        right_N = _base(run.grid.elements)
        return JoinFigures(
            download_s=self._complete_s - began_s,
            ready_s=ready_s - began_s,
            state_bytes=run.state_bytes,
            received_bytes=caught.bytes_received,
            is_right=head.round > 0 or bool(np.array_equal(head.base_N[:].view(np.uint32), right_N.view(np.uint32))),
        )

    async def close(self) -> None:
        await self._setup.stack.aclose()

    def _watch(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.StateProgress) and event.pieces == event.pieces_total:
            self._complete_s = self._complete_s or monotonic_s()


def _base(elements: int) -> np.ndarray:
    """State 0, float32 [N]: the same for everybody, and no two pieces of it alike."""
    base_N = torch.empty(elements)
    sample.fill(base_N, round_index=0, rank=0)
    return base_N.numpy()
