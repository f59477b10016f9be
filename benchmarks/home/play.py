"""Simulates a run of home PCs, on the real protocol code and in virtual time.

A *rough* run adds unequal links and broken PCs. This is the entry point of the package, whose other modules are:

day.py        draws the machines, and the times at which they are on
machine.py    runs one machine's real engine
scale.py      relates the small simulated vector to the real model
patches.py    adapts the engines to that small vector
network.py    models links, NATs, relays and the DHT, with `links.py`
disk.py       models one machine's files
trainer.py    models a trainer's timing
learning.py   trains a tiny real model, in a rough run
log.py        logs sessions and rounds
usage.py      adds up each PC's disk growth, writes and traffic
conduct.py    tracks blame and credit, in a rough run
figures.py    defines the result, which `measure.py` computes
bars.py       compares the result with its targets
report.py     formats it as a table and a plot
consortium/   simulates clusters with secure sums instead of PCs
"""

import asyncio
from collections.abc import Sequence

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.home import charters, day
from benchmarks.home.conduct import Conduct
from benchmarks.home.figures import Document
from benchmarks.home.links import HostLink
from benchmarks.home.log import Log
from benchmarks.home.machine import EventObserver, Machine, World
from benchmarks.home.measure import FinishedSimulation
from benchmarks.home.network import HomeNetwork
from benchmarks.home.patches import coarse_chunks, local_work
from benchmarks.home.scale import CHUNKS_A_ROUND, CHUNKS_OF_SERVERS, Scale
from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s, process_s, thread_cpu_s
from swarm.reduce.cohorts import SERVER_BPS

_PROGRESS_EVERY_S = 10.0
"""The real time between two lines of progress."""
_POLL_EVERY_S = 10.0
"""The virtual time between two checks whether such a line is due."""

QuickLoop = VirtualTimeLoop  # for scripts written against 0.9


def play(
    charter: Charter,
    setup: day.Setup,
    notify: ProgressLog,
    on_event: EventObserver = lambda number, event: None,
    hosts: Sequence[day.Host] = (),
) -> Document:
    """Simulate a run under the rules of a charter, and return its result.

    Args:
        notify: Receives a line of progress from time to time.
        on_event: Receives every machine's events.
        hosts: Machines to simulate instead of those that `day.hosts` draws.
    """
    computer = fingerprint()
    began_cpu_s = thread_cpu_s()
    keyed_charter = charters.with_our_keys(charter, setup.seed, setup.servers, has_text=setup.rough)
    fastest_bps = max(setup.server_mbit, setup.down_mbit) * 1e6
    scale = Scale(keyed_charter, setup.peers, _chunks_a_round(charter, setup), _min_elements(setup), fastest_bps)
    identities = [charters.identity(number, setup.seed) for number in range(setup.servers + setup.peers)]
    if not hosts:
        hosts = day.hosts(setup)
    links = {identity.peer_id: HostLink(host) for identity, host in zip(identities, hosts, strict=True)}

    conduct = Conduct(scale.run, links) if setup.rough else None
    world = World(HomeNetwork(setup.seed, scale, links), Log(links), on_event, setup.starts_with_state, conduct)
    machines = [Machine(world, number, identity) for number, identity in enumerate(identities)]
    with local_work(scale), coarse_chunks(world.network), asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(_run_machines(machines, world.log, setup.days * day.DAY_S, notify))
    world.log.errors += map(repr, world.network.errors)
    cpu_s = thread_cpu_s() - began_cpu_s
    return FinishedSimulation(charter, setup, world, machines).result(computer, cpu_s)


def _min_elements(setup: day.Setup) -> int:
    """Return the least size of the simulated vector, which in a rough run must hold the tiny model."""
    if not setup.rough:
        return 1
    from benchmarks.home.learning import PARAMETERS  # it loads torch

    return PARAMETERS


def _chunks_a_round(charter: Charter, setup: day.Setup) -> int:
    """Return the number of simulated chunks in a round.

    Few suffice if the servers own all of them throughout. That takes enough fast servers, none of which ever fails.
    """
    needed_servers = max(2, charters.servers_needed(charter, setup.peers))
    servers_suffice = setup.servers >= needed_servers and setup.server_mbit * 1e6 >= SERVER_BPS
    if setup.starts_with_state and servers_suffice and not day.outages(setup):
        return CHUNKS_OF_SERVERS
    return CHUNKS_A_ROUND


async def _run_machines(machines: list[Machine], log: Log, end_s: float, notify: ProgressLog) -> None:
    """Run all machines until the virtual time `end_s`, and report progress meanwhile."""
    reported_s = process_s()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(machine.live()) for machine in machines]
        while end_s - monotonic_s() > 1e-6:
            await asyncio.sleep(min(end_s - monotonic_s(), _POLL_EVERY_S))
            if process_s() - reported_s >= _PROGRESS_EVERY_S:
                reported_s = process_s()
                notify(_describe_progress(log, end_s))
        for task in tasks:
            task.cancel()


def _describe_progress(log: Log, end_s: float) -> str:
    pcs_on = sum(session.is_pc and session.to_s is None for session in log.sessions)
    rounds = log.rounds()
    counted = rounds[-1].counted if rounds else 0
    hour = f"hour {monotonic_s() / day.HOUR_S:.1f} of {end_s / day.HOUR_S:.1f}"
    return f"{hour}: round {log.head} counted {counted} PCs; {pcs_on} are on"
