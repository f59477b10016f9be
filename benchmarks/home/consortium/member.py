"""One member of a simulated consortium: a node with the real protocol code, its gateway, and the jobs of its cluster.

The node stays up while a job waits in the queue. Beside the jobs, the same ones run without Tapestry (`job.py`).

A node that fails loses power at a random moment of a round's all-reduce, and its gateway with it. It then restarts from
its disk, catches up, and loads the model into its job again.
"""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median

from benchmarks.home.charters import identity
from benchmarks.home.consortium import charters
from benchmarks.home.consortium.figures import Activity
from benchmarks.home.consortium.gateway import GatewayHost
from benchmarks.home.consortium.job import Jobs, JobsInRun, Schedule
from benchmarks.home.consortium.setup import ConsortiumSetup, draw_failures
from benchmarks.home.consortium.site import Site
from benchmarks.home.consortium.steps import StepAccount
from benchmarks.home.consortium.uploads import Uploads
from benchmarks.home.day import HOUR_S
from benchmarks.home.log import Session
from benchmarks.home.machine import Machine, World
from swarm import events
from swarm.charter import passport
from swarm.clock import monotonic_s
from swarm.net.tasks import all_of
from swarm.node.engine import Engine
from swarm.storage.memory_store import MemoryStore
from swarm.storage.resume import initial_outer_state
from swarm.storage.stored_chain import Archive

_WARNINGS_SPREAD = 0.75
"""The first jobs are warned at even intervals within this share of a time limit, so that all their successors are
training again after one cycle."""
_REBOOT_S = 60.0


@dataclass
class Consortium:
    """What the members share beside their `World`, and what they count together."""

    setup: ConsortiumSetup
    step_s: float
    """The time of a step at the stated speed."""
    first_warning_s: float
    """The time for which the oldest job still trains."""
    uploads: Uploads
    folder: Path
    """The place for the members' shared folders."""
    accounts: list[StepAccount] = field(default_factory=list[StepAccount])
    reduce_times_s: list[float] = field(default_factory=list[float])
    """How long each node has taken for each all-reduce."""
    failures: int = 0
    lost_updates: int = 0


@dataclass(frozen=True, kw_only=True)
class Work:
    """What a member's jobs have done. `steps.py` explains how steps count."""

    seconds: dict[Activity, float]
    steps: int
    counted_steps: float
    open_steps: float
    """The steps that the gateway or the node still holds."""
    requeues: int
    seconds_alone: float
    steps_alone: int


class Member(Machine):
    """A member's node, gateway and jobs."""

    def __init__(self, world: World, consortium: Consortium, number: int) -> None:
        super().__init__(world, number, identity(number, consortium.setup.seed))
        self._consortium = consortium
        self._setup = consortium.setup
        self._account = StepAccount(self._identity.peer_id, self._run.fragments)
        consortium.accounts.append(self._account)

        setup = consortium.setup
        self._step_s = consortium.step_s / self.link.host.speed
        later_s = number / setup.members * _WARNINGS_SPREAD * setup.job_hours * HOUR_S
        schedule = Schedule(setup=setup, step_s=self._step_s, first_warning_s=consortium.first_warning_s + later_s)
        element_factor = world.network.scale.element_factor
        self._folder = consortium.folder / str(number)
        self._site = Site(setup, element_factor)
        self.jobs = JobsInRun(schedule, self._site, self._run, self._folder, number, self._on_job_step)
        site_alone = Site(setup, element_factor)
        site_alone.is_warming_up = False
        self._jobs_alone = Jobs(schedule, site_alone)

        self._gateway: GatewayHost | None = None
        self._session: Session | None = None
        self._power_cut = asyncio.Event()
        self._last_drawn_round = 0

    async def live(self) -> None:
        """Run the member's jobs and its node, until cancelled."""
        initial_state = (self._world.network.scale.base_N, *initial_outer_state(self._run))
        await MemoryStore.save_snapshot(self.disk, 0, initial_state)  # it is there already, so this takes no time
        await all_of(self.jobs.run(), self._run_jobs_alone(), self._keep_node_running())

    async def _run_jobs_alone(self) -> None:
        await self.jobs.has_begun.wait()
        await self._jobs_alone.run()

    def take_work(self) -> Work:
        """Return what the jobs have done since their first step."""
        gateway = self._gateway
        unsent_steps = 0.0 if gateway is None else fmean(map(gateway.unsent_steps, range(self._run.fragments.count)))
        return Work(
            seconds=self.jobs.times.take(),
            steps=self.jobs.steps,
            counted_steps=self._account.counted_steps,
            open_steps=self._account.offered_steps + unsent_steps,
            requeues=self.jobs.requeues,
            seconds_alone=sum(self._jobs_alone.times.take().values()),
            steps_alone=self._jobs_alone.steps,
        )

    async def _keep_node_running(self) -> None:
        while True:
            self._power_cut = asyncio.Event()
            await self._run_until_power_cut()
            self._consortium.failures += 1
            await asyncio.sleep(_REBOOT_S)

    async def _run_until_power_cut(self) -> None:
        peer_id = self._identity.peer_id
        session = self._world.log.begin(peer_id, self._number)
        self._session = session
        engine = self._make_engine()
        self._engine = engine
        node_task = self._log_errors(asyncio.create_task(self._run_node(engine)))
        try:
            await self._power_cut.wait()
            session.to_s = monotonic_s()
        finally:
            self._world.network.unplug(peer_id, is_silent=True)
            for task in (node_task, *engine.background_tasks):
                task.cancel()
            if engine.ctx is not None:
                engine.ctx.close()
            self._gateway = None
            self._account.drop_all()
            self.jobs.stall = "no_gateway"

    async def _run_node(self, engine: Engine) -> None:
        await self._start_engine(engine)
        for task in engine.background_tasks:
            self._log_errors(task)
        await engine.catch_up()

        self._gateway = GatewayHost(self._run, self._site, self._folder, self._account.add_message)
        await self._gateway.run(engine)

    def _on_job_step(self) -> None:
        assert self._session is not None
        self._site.is_warming_up = False
        training = self._run.charter.training
        tokens_per_s = training.batch_size * training.sequence_length / self._step_s
        self._session.add_training(monotonic_s() - self._step_s, monotonic_s(), tokens_per_s)

    def _make_passport(self) -> passport.SignedPassport:
        charter = self._run.charter
        key = charters.member_key(self._number, self._setup.seed)
        country = charters.country(self._number)
        return passport.issue(key, charter, self._identity.peer_id, country, charter.run.expires, charter.run.created)

    def _on_event(self, event: events.AnyEvent) -> None:
        super()._on_event(event)
        self._account.add_event(event)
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
        for account in self._consortium.accounts:
            account.add_record(decided)
