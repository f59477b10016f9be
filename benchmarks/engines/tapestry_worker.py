"""The benchmark workers that run real rounds of `swarm.node.engine.Engine`, from forming the roster to the outer step.

A *worker* is one peer of a benchmark, in a process of its own (`benchmarks.workers.interface`). It hands the
benchmark's vector to its engine as an update, and times three phases of the round:

- `form_s` ends when this peer has the closed roster.
- `data_s` ends when it has the last chunk's mean.
- `commit_s` ends when the votes are counted, and the state and the residual are updated.

Error feedback is on, so each vector is averaged together with the peer's residual.
"""

import asyncio
import dataclasses
import os
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
from msgspec.structs import replace

from benchmarks.engines.tapestry_peer import Introduction, PeerSetup, bench_charter, connect_peers, with_verified_means
from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.workers.interface import RoundFigures, Worker, WorkerContext
from peers.founding.masking_groups import with_wide_ranges
from peers.founding.presets import FROM_SCRATCH_OUTER
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Mean, Nesterov
from swarm.charter.needs import with_needs
from swarm.clock import monotonic_s, process_cpu_s, process_s, thread_cpu_s, unix_s
from swarm.net.transport import Transport
from swarm.node.engine import Engine
from swarm.node.training.interface import Update
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.round.context import Context
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.head import Head
from swarm.storage.placement import Placement
from swarm.storage.store import DiskStore, Store
from swarm.vector.grid import Readable

_TICK_S = 0.1


class VectorTrainer:
    """A stand-in trainer that hands over the benchmark's vectors as its updates."""

    def __init__(self) -> None:
        self._pending: asyncio.Future[Update] | None = None
        self.began = asyncio.Event()
        """Set while the engine waits for an update."""

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        self._pending = asyncio.get_running_loop().create_future()
        self.began.set()
        return self._pending

    def hand_over(self, vector_N: torch.Tensor) -> None:
        """Hand the engine the update that it is waiting for."""
        assert self._pending is not None and self.began.is_set(), "the engine is still in the round before"
        self.began.clear()
        self._pending.set_result(Update(vector_N.numpy(), 1))

    def pause(self) -> None:
        """Do nothing, because this trainer makes no steps."""

    def keep_training(self) -> None:
        raise AssertionError("the peers of a benchmark are never partitioned")

    def finish(self) -> None:
        """Do nothing, because this trainer has no partial update to hand over."""

    async def score(self, base_N: Readable) -> float | None:
        return None

    async def release(self) -> None:
        """Do nothing. The harness counts a round that ended without this vector as incomplete."""


class TapestryWorker(Worker):
    """One peer of a benchmark run, with a store in memory and no outer momentum."""

    _rostered_s: float | None = None
    _averaged_s: float | None = None

    async def prepare(self, context: WorkerContext) -> None:
        await self._begin(context, await connect_peers(context, bench_charter), VolatileStore())

    async def _begin(
        self, context: WorkerContext, setup: PeerSetup, store: Store, transport: Transport | None = None
    ) -> None:
        """Start the engine, and return when it waits for its first update."""
        self._worker_context = context
        self._setup = setup
        self._store = store
        self._run = setup.run
        self._trainer = VectorTrainer()
        self._engine = await setup.start_engine(store, self._watch, transport)
        self._engine_task = asyncio.create_task(self._engine.run(self._trainer, None))
        await self._ready()

    async def round(self) -> RoundFigures:
        self._rostered_s = None
        self._averaged_s = None
        if isinstance(self._store, VolatileStore):
            self._store.forget_results()
        meter = self._setup.transport.lanes.meter
        meter.take_closed_bytes()  # resets the count
        abroad_bytes = self._abroad_bytes()

        called_s = monotonic_s()
        self._trainer.hand_over(self._worker_context.vector)
        await self._ready()
        settled_s = monotonic_s()

        averaged_s = self._averaged_s or settled_s  # a proposal may overtake this peer's own last chunks
        rostered_s = self._rostered_s or averaged_s
        run = self._run
        outer_bytes = run.outer_optimizer.vectors * np.dtype(run.outer_optimizer.state_dtype).itemsize
        return RoundFigures(
            form_s=rostered_s - called_s,
            data_s=averaged_s - rostered_s,
            commit_s=settled_s - averaged_s,
            commit_cpu_s=self._round_context.replica.step_cpu_s,
            closed_bytes=meter.take_closed_bytes(),
            abroad_bytes=self._abroad_bytes() - abroad_bytes,
            # The vectors that the algorithm needs: the base in float32, the outer state, the residual in int8, and
            # the encoded means.
            algorithm_bytes=(4 + outer_bytes + 1) * run.grid.elements + run.encoded_bytes_total,
            group_size=min(counted_peers(self._engine, self._round_context.head.round)),
        )

    async def collect(self) -> None:
        context = self._round_context
        committed = context.replica.archive.committed(context.head.round)
        assert committed is not None
        for chunk in range(self._run.grid.chunks):
            data = context.replica.archive.result(committed.value, committed.digest, chunk)
            assert data is not None
            self._run.result_codec.decode_into(data, self._worker_context.vector.numpy()[self._run.grid.bounds(chunk)])

    async def close(self) -> None:
        self._engine_task.cancel()
        await self._engine.leave()
        await self._setup.stack.aclose()

    async def _ready(self) -> None:
        """Wait until the engine asks for the next update. If it has failed instead, raise its error."""
        began = asyncio.create_task(self._trainer.began.wait())
        await asyncio.wait([began, self._engine_task], return_when=asyncio.FIRST_COMPLETED)
        began.cancel()
        if self._engine_task.done():
            self._engine_task.result()

    def _watch(self, event: events.AnyEvent) -> None:
        """Note when the phases of a round end."""
        if isinstance(event, events.RosterReady):  # if there are several attempts, the last one counts
            self._rostered_s = monotonic_s()
        elif isinstance(event, events.Reduced):
            self._averaged_s = monotonic_s()

    def _abroad_bytes(self) -> int:
        """Return the bytes sent so far to peers in other jurisdictions."""
        return sum(self._setup.ledger.sent_to[peer] for peer in self._setup.abroad)

    @property
    def _round_context(self) -> Context:
        assert self._engine.ctx is not None
        return self._engine.ctx


class StoredWorker(TapestryWorker):
    """A node with guards, a ledger, a store on a disk, outer momentum, and vectors shared with a trainer.

    Its seconds end when it can take the next update. Its CPU time also covers the checkpoints that it then writes,
    which in a real run are on the disk long before that update.
    """

    async def prepare(self, context: WorkerContext) -> None:
        setup = await connect_peers(context, self._draft_charter)
        folder = context.rendezvous.folder / f"state-{context.rank}"
        store = DiskStore(folder, chunks=self._chunk_stores(context, setup.run, folder))
        ledger = setup.stack.enter_context(Ledger(folder / LEDGER_NAME, unix_s))
        await self._begin(context, dataclasses.replace(setup, ledger=ledger), store)

    async def round(self) -> RoundFigures:
        node_s = process_cpu_s()
        loop_s = thread_cpu_s()
        ticks_s = [process_s()]
        ticking = asyncio.create_task(_tick(ticks_s))
        figures = await super().round()
        await self._setup.ledger.grow()
        await self._engine.checkpoints.finish()
        ticking.cancel()
        return dataclasses.replace(
            figures,
            node_cpu_s=process_cpu_s() - node_s,
            loop_cpu_s=thread_cpu_s() - loop_s,
            stall_s=max(after - before for before, after in pairwise([*ticks_s, process_s()])),
        )

    def _draft_charter(self, context: WorkerContext, introductions: list[Introduction]) -> Charter:
        """Draft the benchmark's charter with the outer step and the guards that `tapestry charter new` writes."""
        charter = bench_charter(context, introductions)
        training = replace(charter.training, fragments=context.plan.fragments)
        aggregation = Mean(guarded=True) if isinstance(charter.aggregation, Mean) else charter.aggregation
        return with_needs(replace(charter, outer=Nesterov(), training=training, aggregation=aggregation))

    def _chunk_stores(self, context: WorkerContext, run: Run, folder: Path) -> ChunkStores:
        descriptor = make_shared_fd()
        shared = SharedVectors.lay_out(descriptor, run.fragments)
        os.close(descriptor)  # the mapping stays valid
        context.vector.data = torch.from_numpy(shared.update_F[:])
        return ChunkStores(bases=shared.bases)


class FilesWorker(StoredWorker):
    """A node that keeps its base, momentum, results and residual in files. The update stays in memory."""

    def _chunk_stores(self, context: WorkerContext, run: Run, folder: Path) -> ChunkStores:
        return ChunkStores(Placement(state="files", residual="files"), folder)


class VerifiedWorker(StoredWorker):
    """The whole node, with the rules of `found --member`. It verifies its means, and among four tolerates a fault.

    Unlike in such a run, each round averages the whole vector as soon as all updates are there, within long deadlines.
    """

    def _draft_charter(self, context: WorkerContext, introductions: list[Introduction]) -> Charter:
        charter = super()._draft_charter(context, introductions)
        charter = replace(charter, outer=FROM_SCRATCH_OUTER, governance=replace(charter.governance, ordered_log=True))
        if isinstance(charter.aggregation, Mean):
            charter = replace(charter, weights=replace(charter.weights, policy="tokens"))
        elif charter.masks_in_groups:
            charter = replace(charter, aggregation=replace(charter.aggregation, across_regions=True))
            charter = with_wide_ranges(charter, charter.training.inner_steps)
        return with_needs(with_verified_means(charter))


def counted_peers(engine: Engine, round_number: int) -> list[int]:
    """Return for each chunk of a committed round how many peers contributed to it."""
    committed = engine.ctx and engine.ctx.replica.archive.committed(round_number)
    assert committed is not None
    return [int.from_bytes(bitmap, "little").bit_count() for bitmap in committed.value.contributors]


async def _tick(times_s: list[float]) -> None:
    """Append the time at regular intervals, so that gaps reveal when the event loop was blocked."""
    while True:
        await asyncio.sleep(_TICK_S)
        times_s.append(process_s())
