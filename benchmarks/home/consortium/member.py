"""One member of a simulated consortium: a node with the real protocol code, its gateway, and the jobs of its cluster.

A job runs until its time limit, and the next one starts after a wait in the queue. The node stays up meanwhile. The
jobs' ages are spread evenly over the time limit, and the oldest job reaches it early in the simulation.

A node that fails loses power at a random moment of a round's all-reduce, and its gateway with it. It then restarts from
its disk, catches up, and loads the model into its job again. A real job would make some more steps without a gateway,
but those are lost, so the simulated one stands still.
"""

import asyncio
from dataclasses import dataclass, field
from statistics import median

from benchmarks.home.charters import identity
from benchmarks.home.consortium import charters
from benchmarks.home.consortium.gateway import SimulatedGateway
from benchmarks.home.consortium.job import Job, JobTimes
from benchmarks.home.consortium.setup import ConsortiumSetup, draw_failures
from benchmarks.home.consortium.uploads import Uploads
from benchmarks.home.day import HOUR_S, MINUTE_S
from benchmarks.home.log import Session
from benchmarks.home.machine import Machine, World
from swarm import events
from swarm.charter import passport
from swarm.clock import monotonic_s
from swarm.net.tasks import Signal, all_of
from swarm.node.engine import Engine
from swarm.storage.memory_store import MemoryStore
from swarm.storage.resume import initial_outer_state
from swarm.storage.stored_chain import Archive

_JOB_SILENCE_S = 90.0
"""A gateway gives up a job after this long without a heartbeat, as in `peers.gateway.folder`."""
_REBOOT_S = 60.0


@dataclass
class Consortium:
    """What the members share beside their `World`, and what they count together."""

    setup: ConsortiumSetup
    step_s: float
    """The time of a step at the stated speed."""
    first_requeue_s: float
    uploads: Uploads
    reduce_times_s: list[float] = field(default_factory=list[float])
    """How long each node has taken for each all-reduce."""
    failures: int = 0
    requeues: int = 0
    lost_updates: int = 0


class Member(Machine):
    """A member's node, gateway and jobs."""

    def __init__(self, world: World, consortium: Consortium, number: int) -> None:
        super().__init__(world, number, identity(number, consortium.setup.seed))
        self._consortium = consortium
        self._setup = consortium.setup
        self.step_s = consortium.step_s / self.link.host.speed
        self.job_times = JobTimes()
        self._job: Job | None = None
        self._changed = Signal()
        self._power_cut = asyncio.Event()
        self._last_drawn_round = 0

    async def live(self) -> None:
        """Run the member's jobs and its node, until cancelled."""
        initial_state = (self._world.network.scale.base_N, *initial_outer_state(self._run))
        await MemoryStore.save_snapshot(self.disk, 0, initial_state)  # it is there already, so this takes no time
        await all_of(self._run_jobs(), self._keep_node_running())

    async def _run_jobs(self) -> None:
        limit_s = self._setup.job_hours * HOUR_S
        left_s = self._consortium.first_requeue_s + self._number * limit_s / self._setup.members
        while True:
            job = Job(self.step_s, self.job_times, self._changed)
            self._job = job
            self._changed.fire()
            try:
                await asyncio.wait_for(job.run(), left_s)
            except TimeoutError:
                self._consortium.requeues += 1

            await asyncio.sleep(_JOB_SILENCE_S)
            job.is_gone = True
            self._job = None
            self._changed.fire()
            await asyncio.sleep(self._setup.queue_minutes * MINUTE_S - _JOB_SILENCE_S)
            left_s = limit_s

    async def _keep_node_running(self) -> None:
        while True:
            self._power_cut = asyncio.Event()
            await self._run_until_power_cut()
            self._consortium.failures += 1
            await asyncio.sleep(_REBOOT_S)

    async def _run_until_power_cut(self) -> None:
        peer_id = self._identity.peer_id
        session = self._world.log.begin(peer_id, self._number)
        engine = self._make_engine()
        self._engine = engine
        node_task = self._log_errors(asyncio.create_task(self._run_node(engine, session)))
        try:
            await self._power_cut.wait()
            session.to_s = monotonic_s()
        finally:
            self._world.network.unplug(peer_id, is_silent=True)
            for task in (node_task, *engine.background_tasks):
                task.cancel()
            if engine.ctx is not None:
                engine.ctx.close()
            if self._job is not None:
                self._job.pause("no_gateway")

    async def _run_node(self, engine: Engine, session: Session) -> None:
        await self._start_engine(engine)
        for task in engine.background_tasks:
            self._log_errors(task)
        await engine.catch_up()

        scale = self._world.network.scale
        gateway = SimulatedGateway(scale, self._setup, engine, session, lambda: self._job, self._changed)
        await all_of(gateway.run(), engine.run(gateway, None))

    def _make_passport(self) -> passport.SignedPassport:
        charter = self._run.charter
        key = charters.member_key(self._number, self._setup.seed)
        country = charters.country(self._number)
        return passport.issue(key, charter, self._identity.peer_id, country, charter.run.expires, charter.run.created)

    def _on_event(self, event: events.AnyEvent) -> None:
        super()._on_event(event)
        match event:
            case events.RosterReady():
                self._schedule_failure(event.round)
            case events.Reduced():
                self._consortium.reduce_times_s.append(event.reduce_s)
            case events.UpdateLate(kept=False) if event.tokens:
                self._consortium.lost_updates += 1
            case _:
                pass

    def _schedule_failure(self, round_number: int) -> None:
        """Schedule the power cut if the node fails in this round. Only its first attempt at the round does so."""
        reduce_times_s = self._consortium.reduce_times_s
        if round_number <= self._last_drawn_round or not reduce_times_s:
            return
        self._last_drawn_round = round_number
        progress = draw_failures(self._setup, round_number).get(self._number)
        if progress is not None:
            asyncio.get_running_loop().call_later(progress * median(reduce_times_s), self._power_cut.set)

    def _on_new_record(self, round_number: int) -> None:
        super()._on_new_record(round_number)
        decided = Archive(self._run, self.disk).committed(round_number)
        assert decided is not None
        self._consortium.uploads.add_record(decided)
