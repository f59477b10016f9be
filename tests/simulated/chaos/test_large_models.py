"""Tests that every part counts under the deadlines of `charter new`, even if sending a vector takes minutes."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.charter.manifest import Deadlines
from tests.long import LAB, LONG, lab_after
from tests.simulated.chaos.large_models import SizedSimulation

BILLION = 10**9
VICTIM = 2
NOTICED_S = 30.0
"""Seconds until a silent peer is given up, for a model of any size."""


def play(sim: SizedSimulation, main: Callable[[], Awaitable[None]]) -> None:
    async def whole() -> None:
        await main()
        await sim.finish()
        sim.check()

    with memoised(), sim.at_work():
        run_virtual(whole())


@pytest.mark.parametrize(
    ("parameters", "mbit_s", "peers"),
    [
        (BILLION, 100, 4),
        (7 * BILLION, 1000, 4),
        pytest.param(BILLION, 100, 8, marks=LAB),
        pytest.param(7 * BILLION, 1000, 8, marks=LAB),
    ],
)
@LONG
def test_every_part_of_every_round_is_counted(parameters: int, mbit_s: int, peers: int) -> None:
    """The first round, before any link was measured, and those after it."""
    sim = SizedSimulation(parameters, mbit_s=mbit_s, peers=peers)

    async def main() -> None:
        await sim.start_all()
        await sim.until_round(2, within_s=10_000)
        assert not sim.left_out(1) | sim.left_out(2)

    play(sim, main)


@LONG
def test_a_fixed_ceiling_leaves_parts_out() -> None:
    """Shows why ceilings are scaled: with the deadlines of the first release the same peers lose a good part."""
    sim = SizedSimulation(BILLION, mbit_s=100, peers=4, deadlines=Deadlines())

    async def main() -> None:
        await sim.start_all()
        await sim.until_round(1, within_s=10_000)
        assert sim.counted_share(1) < 0.8

    play(sim, main)


@pytest.mark.parametrize("peers", lab_after(1, [4, 8]))
@LONG
def test_a_link_that_is_five_times_slower_is_waited_for(peers: int) -> None:
    sim = SizedSimulation(BILLION, mbit_s=100, peers=peers)

    async def main() -> None:
        await sim.start_all(slower={VICTIM: 5.0})
        await sim.until_round(2, within_s=10_000)
        assert not sim.left_out(1) | sim.left_out(2)

    play(sim, main)


@pytest.mark.parametrize(
    ("fault", "parameters"), lab_after(2, [("kill", 1), ("freeze", 1), ("kill", 7), ("freeze", 7)])
)
@LONG
def test_a_peer_that_dies_or_hangs_is_noticed_by_its_silence(fault: str, parameters: int) -> None:
    """Seconds later no peer waits for it, and all others are in every chunk."""
    sim = SizedSimulation(parameters * BILLION, mbit_s=100 if parameters == 1 else 1000, peers=4)

    async def main() -> None:
        await sim.start_all()
        await sim.until_reducing(1, for_s=30)
        struck_s = asyncio.get_running_loop().time()
        if fault == "kill":
            sim.kill(VICTIM)
        else:
            sim.network.freeze(sim.peers[VICTIM].id)
        survivors = [number for number in sim.peers if number != VICTIM]
        noticed_s = [asyncio.create_task(_noticed_s(sim, number)) for number in survivors]
        await sim.until_round(1, *survivors, within_s=10_000)
        assert max([await each for each in noticed_s]) - struck_s < NOTICED_S
        assert sim.left_out(1) <= {VICTIM}

    play(sim, main)


async def _noticed_s(sim: SizedSimulation, number: int) -> float:
    """When a peer has given up the victim as an owner."""
    peer = sim.peers[number]
    victim = sim.peers[VICTIM].id
    while (victim, "owner") not in {(event.peer, event.role) for event in peer.events_of(events.PeerLost)}:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    return asyncio.get_running_loop().time()
