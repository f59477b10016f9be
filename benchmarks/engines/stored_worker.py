"""Our engine with all the memory that a peer needs: a store on a disk, outer momentum, vectors shared with a trainer.

`allreduce.memory` measures it, and `bench allreduce --variant disk` times it. The other benches keep their store in
memory and have no outer state, so that their seconds hold no disk and no digest of two vectors.
"""

import os
from pathlib import Path

import msgspec
import numpy as np
import torch

from benchmarks.engines.tapestry_peer import Card, Peer, bench_charter, meet
from benchmarks.engines.tapestry_worker import TapestryWorker
from benchmarks.workers.interface import RoundFigures, Seat, Worker
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Nesterov
from swarm.charter.needs import stated
from swarm.clock import unix_s
from swarm.node.lifecycle.heap import keep_freed_chunks
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.sovereignty.ledger import Ledger
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.store import DiskStore
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid


class StoredWorker(TapestryWorker):
    """One peer. Its round ends when the new state is on the disk, in a real run long before the next update."""

    async def prepare(self, seat: Seat) -> None:
        torch.set_num_threads(1)
        keep_freed_chunks()
        footing = await meet(seat, _charter)
        folder = seat.rendezvous.folder / f"state-{seat.rank}"
        store = DiskStore(folder, chunks=self._chunk_stores(seat, footing.run, folder))
        zeros_N = np.zeros(footing.run.grid.elements, np.float32)
        await store.save_snapshot(0, (zeros_N, zeros_N))
        del zeros_N
        ledger = Ledger(None, unix_s)
        engine = footing.engine(store, self.watch, footing.transport, ledger)
        await engine.start(footing.peers)
        await self.begin(seat, Peer(footing, engine, None, ledger))

    async def round(self) -> RoundFigures:
        figures = await super().round()
        await self._peer.engine.checkpoints.finish()
        return figures

    def _chunk_stores(self, seat: Seat, run: Run, folder: Path) -> ChunkStores:
        descriptor = make_shared_fd()
        shared = SharedVectors.lay_out(descriptor, run.fragments)
        os.close(descriptor)  # it is mapped
        seat.vector.data = torch.from_numpy(shared.update_F[:])
        return ChunkStores(bases=shared.bases)


def _charter(seat: Seat, cards: list[Card], now_s: int) -> Charter:
    """The benches' charter with the outer step that `tapestry charter new` writes."""
    charter = bench_charter(seat, cards, now_s)
    zeros_N = np.zeros(charter.model.parameters, np.float32)
    grid = Grid(zeros_N.size, charter.reduce.chunk_elements)
    model = msgspec.structs.replace(charter.model, state_digest=state_digest(grid, zeros_N, (zeros_N,)).hex())
    training = msgspec.structs.replace(charter.training, fragments=seat.fragments)
    return stated(msgspec.structs.replace(charter, model=model, outer=Nesterov(), training=training))


def make_worker() -> Worker:
    return StoredWorker()
