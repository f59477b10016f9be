"""Simulates a consortium of clusters with secure sums, on the real protocol code and in virtual time.

It uses the links, disks and small vector of `benchmarks.home`. The other modules of this package are:

setup.py      has the options, and the assumed hardware
charters.py   plans the charter with the code of `tapestry found`
member.py     runs a member's real engine, and lets its node fail
gateway.py    connects that engine to the real gateway
job.py        runs jobs around the real `peers.cluster`, and accounts for their GPUs
processes.py  lets the blocking code of gateways and jobs run in virtual time
site.py       charges them the time that the assumed hardware would take
steps.py      follows the jobs' steps into the committed rounds
uploads.py    tells the needed bytes of updates from repeated ones
patches.py    makes the simulation cheaper
figures.py    defines the result and its targets, which `measure.py` computes
report.py     formats the result as a table
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.home.charters import identity
from benchmarks.home.consortium import charters
from benchmarks.home.consortium.figures import MIN_PASSES, ConsortiumDocument
from benchmarks.home.consortium.measure import FinishedConsortium
from benchmarks.home.consortium.member import Consortium, Member, Work
from benchmarks.home.consortium.patches import fewer_messages
from benchmarks.home.consortium.setup import (
    NODE_BYTES_PER_S,
    ConsortiumSetup,
    checkpoint_seconds,
    draw_links,
    warning_seconds,
)
from benchmarks.home.consortium.site import assumed_hardware
from benchmarks.home.consortium.uploads import ConsortiumNetwork
from benchmarks.home.day import DAY_S, HOUR_S, MINUTE_S
from benchmarks.home.log import Log
from benchmarks.home.machine import EventObserver, World
from benchmarks.home.patches import coarse_chunks, local_work
from benchmarks.home.scale import CHUNKS_A_ROUND, Scale
from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from benchmarks.seeded_masks import seeded_masks
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s, process_cpu_s, process_s

_PROGRESS_EVERY_S = 10.0
"""The real time between two lines of progress."""
_POLL_EVERY_S = 1.0
"""The virtual time between two looks at the log."""
_STUCK_ROUNDS = 20
"""A simulation gives up if no round commits for a job's time limit, a wait in the queue, and this many rounds."""


def play(
    setup: ConsortiumSetup, notify: ProgressLog, on_event: EventObserver = lambda number, event: None
) -> ConsortiumDocument:
    """Simulate a consortium, and return its result. Raises TapestryError if `found` would refuse the setup.

    Args:
        notify: Receives a line of progress from time to time.
        on_event: Receives every member's events.
    """
    computer = fingerprint()
    began_cpu_s = process_cpu_s()
    planned = charters.planned_charter(setup)
    step_s = charters.step_seconds(planned, setup)
    charter = replace(planned, model=replace(planned.model, config_json=""))  # no model is built from it
    scale = _make_scale(charter, setup)

    peers = [identity(number, setup.seed).peer_id for number in range(setup.members)]
    links = dict(zip(peers, draw_links(setup, scale.real), strict=True))
    network = ConsortiumNetwork(setup.seed, scale, links)
    world = World(network, Log(links), on_event, starts_with_state=True)
    round_s = max(charter.training.round_seconds, charter.training.round_steps * step_s)
    pass_s = charter.training.fragments * round_s

    max_pause_s = setup.job_hours * HOUR_S + setup.queue_minutes * MINUTE_S + _STUCK_ROUNDS * round_s
    with (
        TemporaryDirectory(prefix="tapestry-consortium-") as folder,
        assumed_hardware(setup, scale.element_factor),
        local_work(scale),
        coarse_chunks(network),
        fewer_messages(),
        seeded_masks(setup.seed),
        asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
    ):
        # The oldest job still trains for a pass, so that it ends with as many unsent steps as any later one.
        consortium = Consortium(setup, step_s, pass_s, network.uploads, Path(folder))
        members = [Member(world, consortium, number) for number in range(setup.members)]
        is_over = _end_condition(setup, members, charter.training.fragments)
        work = runner.run(_run_members(members, world.log, is_over, max_pause_s, notify))
        end_s = runner.get_loop().time()
    world.log.errors += map(repr, network.errors)
    finished = FinishedConsortium(charter, consortium, world, members, work, end_s)
    return finished.result(computer, process_cpu_s() - began_cpu_s)


def _make_scale(charter: Charter, setup: ConsortiumSetup) -> Scale:
    """Shrink the run to few chunks, of which every member can own equally many."""
    chunks_a_round = setup.members * max(1, CHUNKS_A_ROUND // setup.members)
    return Scale(
        charter,
        setup.members,
        chunks_a_round,
        fastest_bps=charter.deadlines.fastest_bps,
        processing_bytes_per_s=NODE_BYTES_PER_S,
    )


def _end_condition(setup: ConsortiumSetup, members: Sequence[Member], fragments: int) -> Callable[[int], bool]:
    """Return a function that says, given the number of rounds with updates, whether the simulation is over.

    By default it lasts one *cycle*, from a job's start to the next one's, so that it has as many starts for each hour
    of training as a long run. It goes on until it has three passes, and every member's second job trains.
    """
    cycle_s = setup.job_hours * HOUR_S - warning_seconds(setup) + checkpoint_seconds(setup)
    cycle_s += setup.queue_minutes * MINUTE_S
    began_s = math.inf

    def is_over(rounds: int) -> bool:
        nonlocal began_s
        if setup.rounds is not None:
            return rounds >= setup.rounds
        if setup.days is not None:
            return monotonic_s() >= setup.days * DAY_S

        all_jobs = [member.jobs for member in members]
        if all(jobs.has_begun.is_set() for jobs in all_jobs):
            began_s = min(began_s, monotonic_s())
        have_restarted = all(jobs.requeues > 1 or (jobs.requeues and jobs.has_stepped) for jobs in all_jobs)
        return monotonic_s() >= began_s + cycle_s and rounds >= MIN_PASSES * fragments and have_restarted

    return is_over


async def _run_members(
    members: Sequence[Member], log: Log, is_over: Callable[[int], bool], max_pause_s: float, notify: ProgressLog
) -> list[Work]:
    """Run all members to the end of the simulation, and return what their jobs have done."""
    rounds = 0
    head = 0
    advanced_s = 0.0
    reported_s = process_s()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(member.live()) for member in members]
        while not is_over(rounds) and monotonic_s() < advanced_s + max_pause_s:
            await asyncio.sleep(_POLL_EVERY_S)
            if log.head > head:
                head = log.head
                rounds_before = rounds
                rounds = len(log.rounds())
                if rounds > rounds_before:
                    advanced_s = monotonic_s()
            if process_s() - reported_s >= _PROGRESS_EVERY_S:
                reported_s = process_s()
                notify(f"hour {monotonic_s() / HOUR_S:.1f}: {rounds} rounds with updates")

        work = [member.take_work() for member in members]
        for task in tasks:
            task.cancel()
    return work
