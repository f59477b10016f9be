"""Plays a run of home PCs in virtual time.

day.py       the machines, and when they are on       scale.py     the small vector that stands for the model
machine.py   one machine with its real engine         network.py   links, NATs, relays and the DHT
log.py       notes from records and trainers          figures.py   the result, and its bars
disk.py      one machine's files                      usage.py     a PC's growth, writes and traffic
patches.py   changes to the engines                   report.py    the table and the plot
learning.py  the rough run's real updates             conduct.py   its blame and credit
"""

import asyncio
from collections.abc import Sequence

from benchmarks.harness import ProgressLog, fingerprint
from benchmarks.home import charters, day
from benchmarks.home.conduct import Conduct
from benchmarks.home.figures import Document, document
from benchmarks.home.links import HostLink
from benchmarks.home.log import Log
from benchmarks.home.machine import Machine, See, World
from benchmarks.home.network import HomeNetwork
from benchmarks.home.patches import coarse_chunks, local_work
from benchmarks.home.scale import CHUNKS_A_ROUND, CHUNKS_OF_SERVERS, Scale
from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s, process_s, thread_cpu_s
from swarm.reduce.cohorts import SERVER_BPS

_SAY_EVERY_S = 10.0
_LOOK_EVERY_S = 10.0

QuickLoop = VirtualTimeLoop  # for scripts written against 0.9


def play(
    charter: Charter,
    setup: day.Setup,
    say: ProgressLog,
    see: See = lambda number, event: None,
    hosts: Sequence[day.Host] = (),
) -> Document:
    """Simulates a run with the rules of a charter. `hosts` replaces the machines of `day.hosts`."""
    computer, began_s = fingerprint(), thread_cpu_s()
    ours = charters.with_our_keys(charter, setup.seed, setup.servers, has_text=setup.rough)
    scale = Scale(ours, setup.peers, _chunks_a_round(charter, setup), _least_elements(setup))
    identities = [charters.identity(number, setup.seed) for number in range(setup.servers + setup.peers)]
    links = {
        identity.peer_id: HostLink(host) for identity, host in zip(identities, hosts or day.hosts(setup), strict=True)
    }
    conduct = Conduct(scale.run, links) if setup.rough else None
    world = World(HomeNetwork(setup.seed, scale, links), Log(links), see, setup.holds_state, conduct)
    machines = [Machine(world, number, identity) for number, identity in enumerate(identities)]
    with local_work(scale), coarse_chunks(world.network), asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(_live(machines, world.log, setup.days * day.DAY_S, say))
    world.log.errors += map(repr, world.network.errors)
    return document(charter, setup, world, machines, computer, thread_cpu_s() - began_s)


def _least_elements(setup: day.Setup) -> int:
    if not setup.rough:
        return 1
    from benchmarks.home.learning import PARAMETERS  # it loads torch

    return PARAMETERS


def _chunks_a_round(charter: Charter, setup: day.Setup) -> int:
    """Few, if several servers own all chunks from start to end."""
    needed = max(2, charters.servers(charter, setup.peers))
    servers_suffice = setup.servers >= needed and setup.server_mbit * 1e6 >= SERVER_BPS
    return CHUNKS_OF_SERVERS if setup.holds_state and servers_suffice and not day.outages(setup) else CHUNKS_A_ROUND


async def _live(machines: list[Machine], log: Log, end_s: float, say: ProgressLog) -> None:
    said_s = process_s()
    async with asyncio.TaskGroup() as group:
        lives = [group.create_task(machine.live()) for machine in machines]
        while (left_s := end_s - monotonic_s()) > 1e-6:
            await asyncio.sleep(min(left_s, _LOOK_EVERY_S))
            if process_s() - said_s >= _SAY_EVERY_S:
                said_s = process_s()
                on = sum(session.is_pc and session.to_s is None for session in log.sessions)
                counted = sum(last.counted for last in log.rounds()[-1:])
                hour = f"hour {monotonic_s() / day.HOUR_S:.1f} of {end_s / day.HOUR_S:.1f}"
                say(f"{hour}: round {log.head} counted {counted} PCs; {on} are on")
        for life in lives:
            life.cancel()
