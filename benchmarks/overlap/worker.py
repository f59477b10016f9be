"""One peer of `tapestry bench overlap`: a real engine with a stand-in trainer, which gets no vectors from the bench."""

import asyncio
import ctypes
import mmap
import os
import socket
import subprocess
import sys
from typing import TypeVar

import msgspec

from benchmarks.engines.tapestry_peer import Introduction, connect_peers
from benchmarks.engines.tapestry_worker import counted_peers
from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.harness import BenchError
from benchmarks.overlap import steps
from benchmarks.overlap.rows import Played
from benchmarks.workers.interface import CommitFigures, Worker, WorkerContext
from swarm import events
from swarm.charter.manifest import Charter, Genesis, Member, Region
from swarm.clock import process_s
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import NodeEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.storage.chunk_stores import ChunkStores
from swarm.vector.flatten import schema_digest

_Found = TypeVar("_Found")


class OverlapWorker(Worker):
    """The first call of `round` starts the engine, which then runs by itself. Each call returns the next commit's
    figures. The mean of noise is not checked.
    """

    _running: asyncio.Task[None] | None = None

    async def prepare(self, context: WorkerContext) -> None:
        assert context.site.played is not None
        self._played, self._commits = context.site.played, asyncio.Queue[CommitFigures]()
        self._setup = await connect_peers(context, lambda _, cards: _charter(self._played, cards))
        self._link = await self._start_trainer()
        store = VolatileStore()
        store.chunks = ChunkStores(bases=self._link.shared.bases)
        self._engine = await self._setup.start_engine(store, self._watch)
        self._listening = asyncio.create_task(self._link.listen())
        await self._first_of(self._link.hello)

    async def _start_trainer(self) -> NodeEnd:
        """Starts the process of `steps.py`, and returns the link that every trainer has."""
        played, run = self._played, self._setup.run
        ours, theirs = socket.socketpair()
        vectors_fd, clock_fd = make_shared_fd(), make_shared_fd()
        os.ftruncate(clock_fd, ctypes.sizeof(steps.StepClock))
        shared = SharedVectors.lay_out(vectors_fd, run.fragments)
        self._clock = steps.StepClock.from_buffer(mmap.mmap(clock_fd, 0))
        fds = (theirs.fileno(), vectors_fd, clock_fd)
        self._trainer = subprocess.Popen(  # noqa: ASYNC220 - nothing else is on this loop yet
            [sys.executable, "-P", "-m", steps.__name__, *map(str, (*fds, played.parameters, played.step_s))],
            pass_fds=fds,
        )
        theirs.close()
        os.close(vectors_fd)
        os.close(clock_fd)
        charter_toml = self._setup.charter_bytes.decode()
        return await NodeEnd.open(ours.detach(), shared, charter_toml, run.charter.model.schema_digest, lambda _: None)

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

    async def _first_of(self, wanted: "asyncio.Future[_Found]", *others: asyncio.Task[None]) -> _Found:
        """Returns the result of `wanted`. Raises if the engine or its trainer ends before."""
        await asyncio.wait([wanted, self._listening, *others], return_when=asyncio.FIRST_COMPLETED)
        for task in (self._listening, *others):
            if task.done():
                task.result()
                raise BenchError("a stand-in trainer has ended")
        return wanted.result()

    def _watch(self, event: events.AnyEvent) -> None:
        if not isinstance(event, events.RoundCommitted):
            return
        counted = counted_peers(self._engine, event.round)
        self._commits.put_nowait(
            CommitFigures(
                round=event.round,
                at_s=process_s(),
                computed_s=self._clock.computed_s(self._played.step_s),
                waited_s=self._clock.waited_s,
                planned_steps=self._setup.run.charter.training.round_steps,
                round_s=event.seconds,
                parts=len(counted) * len(self._setup.peers),
                counted_parts=sum(counted),
            )
        )


def _charter(played: Played, cards: list[Introduction]) -> Charter:
    """As `tapestry charter new` writes it for these inner steps. Every peer is in genesis, with a member of its own."""
    from peers.founding.charter import draft_charter  # needed by one peer only
    from peers.founding.options import RunOptions
    from peers.founding.pacing import with_pacing

    members = tuple(Member(name=f"member{rank}", key=PeerId(card.member)) for rank, card in enumerate(cards))
    options = RunOptions(
        name="bench",
        regions=(Region(name="home", jurisdictions=("DE",)),),
        members=members,
        founders=(members[0].key,),
        genesis=Genesis(peers=tuple(PeerId(card.peer) for card in cards), members=tuple(each.name for each in members)),
        config_json="{}",
        inner_steps=played.inner_steps,
        link_mbit=played.link_bps / 1e6,
        phase_seconds=played.step_s * played.inner_steps,
    )
    charter, schema = draft_charter(options), schema_digest((("weight", (played.parameters,)),))
    model = msgspec.structs.replace(charter.model, parameters=played.parameters, schema_digest=schema)
    return with_pacing(msgspec.structs.replace(charter, model=model), options)
