"""Simulates a consortium of clusters with secure sums, on the real protocol code and in virtual time.

It uses the links, disks and small vector of `benchmarks.home`. The other modules of this package are:

setup.py      has the options, and the assumed hardware
charters.py   plans the charter with the code of `tapestry found`
member.py     runs a member's real engine, requeues its jobs, and lets its node fail
gateway.py    models a gateway's timing
job.py        models a job's timing, and accounts for its GPUs
uploads.py    tells the needed bytes of updates from repeated ones
patches.py    makes the simulation cheaper
figures.py    defines the result and its targets, which `measure.py` computes
report.py     formats the result as a table
"""

import asyncio
import math
from collections.abc import Sequence

from msgspec.structs import replace

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.home.charters import identity
from benchmarks.home.consortium import charters
from benchmarks.home.consortium.figures import ConsortiumDocument
from benchmarks.home.consortium.job import Activity
from benchmarks.home.consortium.measure import FinishedConsortium
from benchmarks.home.consortium.member import Consortium, Member
from benchmarks.home.consortium.patches import fewer_messages
from benchmarks.home.consortium.setup import NODE_BYTES_PER_S, ConsortiumSetup, draw_links
from benchmarks.home.consortium.uploads import ConsortiumNetwork
from benchmarks.home.day import DAY_S, HOUR_S, MINUTE_S
from benchmarks.home.log import Log
from benchmarks.home.machine import EventObserver, World
from benchmarks.home.patches import coarse_chunks, local_work
from benchmarks.home.scale import CHUNKS_A_ROUND, Scale
from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from benchmarks.seeded_masks import seeded_masks
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s, process_s, thread_cpu_s

_PROGRESS_EVERY_S = 10.0
"""The real time between two lines of progress."""
_POLL_EVERY_S = 1.0
"""The virtual time between two looks at the log."""
_FIRST_REQUEUE_ROUNDS = 10
"""The oldest job reaches its time limit after the steps of about this many rounds."""
_STUCK_ROUNDS = 20
"""A simulation gives up if no round commits for an hour, a wait in the queue, and the steps of this many rounds."""


def play(
    setup: ConsortiumSetup, notify: ProgressLog, on_event: EventObserver = lambda number, event: None
) -> ConsortiumDocument:
    """Simulate a consortium, and return its result. Raises TapestryError if `found` would refuse the setup.

    Args:
        notify: Receives a line of progress from time to time.
        on_event: Receives every member's events.
    """
    computer = fingerprint()
    began_cpu_s = thread_cpu_s()
    planned = charters.planned_charter(setup)
    step_s = charters.step_seconds(planned, setup)
    charter = replace(planned, model=replace(planned.model, config_json=""))  # no model is built from it
    scale = _make_scale(charter, setup)

    peers = [identity(number, setup.seed).peer_id for number in range(setup.members)]
    links = dict(zip(peers, draw_links(setup, scale.real), strict=True))
    network = ConsortiumNetwork(setup.seed, scale, links)
    world = World(network, Log(links), on_event, starts_with_state=True)
    round_s = max(charter.training.round_seconds, charter.training.round_steps * step_s)
    first_requeue_s = scale.processing_time_s(scale.real.state_bytes) + _FIRST_REQUEUE_ROUNDS * round_s
    consortium = Consortium(setup, step_s, first_requeue_s, network.uploads)
    members = [Member(world, consortium, number) for number in range(setup.members)]

    max_pause_s = HOUR_S + setup.queue_minutes * MINUTE_S + _STUCK_ROUNDS * round_s
    with (
        local_work(scale),
        coarse_chunks(network),
        fewer_messages(),
        seeded_masks(setup.seed),
        asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
    ):
        job_seconds = runner.run(_run_members(members, world.log, setup, max_pause_s, notify))
        end_s = runner.get_loop().time()
    world.log.errors += map(repr, network.errors)
    finished = FinishedConsortium(charter, consortium, world, members, job_seconds, end_s)
    return finished.result(computer, thread_cpu_s() - began_cpu_s)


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


async def _run_members(
    members: Sequence[Member], log: Log, setup: ConsortiumSetup, max_pause_s: float, notify: ProgressLog
) -> list[dict[Activity, float]]:
    """Run all members to the end of the simulation, and return how their jobs spent the time since the first round."""
    end_s = math.inf if setup.days is None else setup.days * DAY_S
    last_round = setup.rounds or math.inf
    rounds = 0
    head = 0
    advanced_s = 0.0
    reported_s = process_s()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(member.live()) for member in members]
        while rounds < last_round and monotonic_s() < min(end_s, advanced_s + max_pause_s):
            await asyncio.sleep(_POLL_EVERY_S)
            if rounds == 0:
                for member in members:
                    member.job_times.take()
            if log.head > head:
                head = log.head
                rounds_before = rounds
                rounds = len(log.rounds())
                if rounds > rounds_before:
                    advanced_s = monotonic_s()
            if process_s() - reported_s >= _PROGRESS_EVERY_S:
                reported_s = process_s()
                notify(f"hour {monotonic_s() / HOUR_S:.1f}: {rounds} rounds with updates")

        job_seconds = [member.job_times.take() for member in members]
        for task in tasks:
            task.cancel()
    return job_seconds
