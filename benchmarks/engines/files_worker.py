"""As `stored_worker`, with base, momentum, results and residual in files. The update stays in memory."""

from pathlib import Path

from benchmarks.engines.stored_worker import StoredWorker
from benchmarks.workers.interface import Seat, Worker
from swarm.chain.run import Run
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.placement import Placement


class FilesWorker(StoredWorker):
    def _chunk_stores(self, seat: Seat, run: Run, folder: Path) -> ChunkStores:
        return ChunkStores(Placement(state="files", residual="files"), folder)


def make_worker() -> Worker:
    return FilesWorker()
