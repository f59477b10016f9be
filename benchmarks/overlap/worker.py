"""One peer of `tapestry bench overlap`, which measures how much of its time a trainer computes while rounds go on.

The peer runs the real protocol code. Its trainer, in a process of its own, is a stand-in whose steps only sleep. The
`ScaledRun` gives the model's size, the time of a step and the link's rate.
"""

import asyncio
import ctypes
import mmap
import os
import socket
import subprocess
import sys

import msgspec

from benchmarks.engines.tapestry_peer import Introduction, connect_peers
from benchmarks.engines.tapestry_worker import counted_peers
from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.harness import BenchError
from benchmarks.overlap import steps
from benchmarks.overlap.rows import ScaledRun
from benchmarks.workers.interface import CommitFigures, Worker, WorkerContext
from swarm import events
from swarm.charter.manifest import Charter, Genesis, Member, Region
from swarm.clock import process_s
from swarm.identity.peer_id import PeerId
from swarm.node.training.link import NodeEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.storage.chunk_stores import ChunkStores
from swarm.vector.flatten import schema_digest


class OverlapWorker(Worker):
    """A peer that runs by itself once `round` has been called. Each call returns the figures of the next commit."""

    _running: asyncio.Task[None] | None = None

    async def prepare(self, context: WorkerContext) -> None:
        assert context.site.scaled_run is not None
        self._scaled_run = context.site.scaled_run
        self._commits = asyncio.Queue[CommitFigures]()
        self._setup = await connect_peers(context, lambda _, introductions: _charter(self._scaled_run, introductions))
        self._link = await self._start_trainer()
        store = VolatileStore()
        store.chunks = ChunkStores(bases=self._link.shared.bases)
        self._engine = await self._setup.start_engine(store, self._watch)
        self._listening = asyncio.create_task(self._link.listen())
        await self._first_of(self._link.hello)

    async def _start_trainer(self) -> NodeEnd:
        """Start the process of `steps.py`, and return the node's end of the link to it."""
        run = self._setup.run
        node_socket, trainer_socket = socket.socketpair()
        vectors_fd = make_shared_fd()
        clock_fd = make_shared_fd()
        os.ftruncate(clock_fd, ctypes.sizeof(steps.StepClock))
        shared = SharedVectors.lay_out(vectors_fd, run.fragments)
        self._clock = steps.StepClock.from_buffer(mmap.mmap(clock_fd, 0))

        fds = (trainer_socket.fileno(), vectors_fd, clock_fd)
        arguments = [str(value) for value in (*fds, self._scaled_run.parameters, self._scaled_run.step_s)]
        command = [sys.executable, "-P", "-m", steps.__name__, *arguments]
        self._trainer = subprocess.Popen(command, pass_fds=fds)  # noqa: ASYNC220 - nothing else is on this loop yet
        trainer_socket.close()
        os.close(vectors_fd)
        os.close(clock_fd)

        charter_toml = self._setup.charter_bytes.decode()
        schema = run.charter.model.schema_digest
        return await NodeEnd.open(node_socket.detach(), shared, charter_toml, schema, lambda _: None)

    async def round(self) -> CommitFigures:
        if self._running is None:
            self._running = asyncio.create_task(self._engine.run(self._link, None))
        return await self._first_of(asyncio.ensure_future(self._commits.get()), self._running)

    async def close(self) -> None:
        if self._running is not None:
            self._running.cancel()
        self._listening.cancel()
        self._trainer.kill()
        self._trainer.wait()
        await self._engine.leave()
        await self._setup.stack.aclose()

    async def _first_of[Result](self, wanted: asyncio.Future[Result], *others: asyncio.Task[None]) -> Result:
        """Wait for the result of `wanted`, but raise if the engine or its trainer ends first."""
        await asyncio.wait([wanted, self._listening, *others], return_when=asyncio.FIRST_COMPLETED)
        for task in (self._listening, *others):
            if task.done():
                task.result()
                raise BenchError("a stand-in trainer has ended")
        return wanted.result()

    def _watch(self, event: events.AnyEvent) -> None:
        if not isinstance(event, events.RoundCommitted):
            return
        counted = counted_peers(self._engine, event.round)  # for each chunk, the number of updates in its mean
        self._commits.put_nowait(
            CommitFigures(
                round=event.round,
                at_s=process_s(),
                computed_s=self._clock.computed_s(self._scaled_run.step_s),
                waited_s=self._clock.waited_s,
                planned_steps=self._setup.run.charter.training.round_steps,
                round_s=event.seconds,
                parts=len(counted) * len(self._setup.peers),
                counted_parts=sum(counted),
            )
        )


def _charter(scaled_run: ScaledRun, introductions: list[Introduction]) -> Charter:
    """Draft the charter that `tapestry charter new` writes. Each peer has its own member, and is a first voter."""
    from peers.founding.charter import draft_charter  # only one peer needs these slow imports
    from peers.founding.options import RunOptions
    from peers.founding.pacing import with_pacing

    members = tuple(Member(name=f"member{rank}", key=PeerId(peer.member)) for rank, peer in enumerate(introductions))
    peer_ids = tuple(PeerId(introduction.peer) for introduction in introductions)
    options = RunOptions(
        name="bench",
        regions=(Region(name="home", jurisdictions=("DE",)),),
        members=members,
        founders=(members[0].key,),
        genesis=Genesis(peers=peer_ids, members=tuple(member.name for member in members)),
        config_json="{}",
        inner_steps=scaled_run.inner_steps,
        link_mbit=scaled_run.link_bps / 1e6,
        phase_seconds=scaled_run.step_s * scaled_run.inner_steps,
    )
    charter = draft_charter(options)
    schema = schema_digest((("weight", (scaled_run.parameters,)),))
    model = msgspec.structs.replace(charter.model, parameters=scaled_run.parameters, schema_digest=schema)
    return with_pacing(msgspec.structs.replace(charter, model=model), options)
