"""The workers that measure a download of the state: source peers with a random state, and a newcomer that fetches it.

A source peer is a whole engine, and also averages vectors as in the other benchmarks. The newcomer's `round` downloads
the state as `Engine.start` does, by running `CatchUp` from nothing onto a real disk.

Shape letter: N elements of the model.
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


class SourcePeer(TapestryWorker):
    """An honest source of the state."""

    async def prepare(self, context: WorkerContext) -> None:
        setup = await connect_peers(context, bench_charter, _make_initial_weights)
        await self._begin(context, setup, VolatileStore())


class Liar(TapestryWorker):
    """A source that serves only corrupt pieces of the state."""

    async def prepare(self, context: WorkerContext) -> None:
        setup = await connect_peers(context, bench_charter, _make_initial_weights)
        await self._begin(context, setup, VolatileStore(), with_corruption(setup.transport))


class Newcomer(Worker):
    """A peer without a state."""

    _complete_s = 0.0

    async def prepare(self, context: WorkerContext) -> None:
        self._setup = await connect_peers(context, bench_charter, _make_initial_weights, is_late=True)
        self._folder = context.rendezvous.folder / "newcomer"

    async def round(self) -> JoinFigures:
        """Download the state once."""
        setup = self._setup
        run = setup.run
        hello = wire.Hello(run.id, passports.encode(setup.passport))
        transport = AuditedTransport(setup.transport, setup.ledger, setup.gate().protocol_permit)
        catch_up = CatchUp(
            run,
            DiskStore(self._folder),
            Caller(transport, hello),
            setup.peers,
            DownloadStore(run, self._folder / "download", notify=lambda _: None),
            self._watch,
        )
        began_s = monotonic_s()
        result = await catch_up.run(head=None)  # a newcomer has no state to start from
        ready_s = monotonic_s()

        # Only the initial weights are known here. `CatchUp` has verified a later state against its signed record.
        head = result.head
        is_right = True
        if head.round == 0:
            initial_N = _make_initial_weights(run.grid.elements)
            is_right = bool(np.array_equal(head.base_N[:].view(np.uint32), initial_N.view(np.uint32)))
        return JoinFigures(
            download_s=self._complete_s - began_s,
            ready_s=ready_s - began_s,
            state_bytes=run.state_bytes,
            received_bytes=result.bytes_received,
            is_right=is_right,
        )

    async def close(self) -> None:
        await self._setup.stack.aclose()

    def _watch(self, event: events.AnyEvent) -> None:
        """Note when the last piece first arrived."""
        is_complete = isinstance(event, events.StateProgress) and event.pieces == event.pieces_total
        if is_complete and not self._complete_s:
            self._complete_s = monotonic_s()


def _make_initial_weights(elements: int) -> np.ndarray:
    """Return the initial weights, which are the same for every peer and have no two equal pieces."""
    base_N = torch.empty(elements)
    sample.fill(base_N, round_index=0, rank=0)
    return base_N.numpy()
