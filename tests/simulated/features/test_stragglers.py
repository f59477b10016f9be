"""Tests that one slow link does not lengthen timed rounds, and that a slow owner gives up its chunks.

Peer 0 is the run's server, which does not train. Only dialable peers own chunks, which means that they average them.
"""

from msgspec.structs import replace

from benchmarks.memory_network import Link, run_virtual
from swarm import events
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from tests.charters import open_charter
from tests.long import LONG
from tests.simulated.swarm_helpers import round_context
from tests.simulation import SimPeer, Simulation, peer_identity

ROUND_S = 100.0
ELEMENTS = 2**17
SLOWEST_BPS = 50_000
"""The slowest link that the charter allows for, which takes 21 s for an update."""


def slow_links_charter(chunks: int) -> Charter:
    charter = open_charter(round_s=ROUND_S, elements=ELEMENTS, chunk_elements=ELEMENTS // chunks)
    return with_needs(replace(charter, deadlines=replace(charter.deadlines, slowest_bps=SLOWEST_BPS)))


async def run_third_round_with_slow_link(slow_peer: int, *, bytes_per_s: int) -> Simulation:
    """Run a server and three trainers behind NAT, and slow down one peer's link after round 2."""
    sim = Simulation(slow_links_charter(chunks=16), link=Link(window_bytes=8192))
    await sim.start(0, trains=False)
    for number in (1, 2, 3):
        await sim.start(number, dialable=False)
    await sim.until_round(2, within_s=10 * ROUND_S)

    sim.network.limit_link(sim.peers[slow_peer].id, bytes_per_s)
    await sim.until_round(3, 0, within_s=10 * ROUND_S)
    return sim


def named_as_too_slow(server: SimPeer) -> set[str]:
    """Return the peers that the server has warned of. Notes name a peer by "…" and the last 8 characters of its id."""
    return {note.text.split("…")[1][:8] for note in server.events_of(events.Note) if "too slow" in note.text}


def longest_all_reduce_s(server: SimPeer) -> float:
    return max(event.reduce_s for event in server.events_of(events.Reduced))


@LONG
def test_rounds_continue_without_a_straggler() -> None:
    async def main() -> None:
        sim = await run_third_round_with_slow_link(slow_peer=3, bytes_per_s=800)
        server = sim.peers[0]

        assert named_as_too_slow(server) == {sim.peers[3].id[-8:]}
        assert longest_all_reduce_s(server) < 0.7 * ROUND_S

        # The next round does not wait for the straggler, which is still fetching the results of round 3.
        await sim.until_round(4, 0, within_s=2 * ROUND_S)
        assert sim.committed(3) < 3
        assert not any(event.role == "expected" for event in server.events_of(events.PeerLost))

    run_virtual(main())


@LONG
def test_server_whose_own_link_is_slow_blames_nobody_and_takes_longer() -> None:
    async def main() -> None:
        sim = await run_third_round_with_slow_link(slow_peer=0, bytes_per_s=4500)

        assert not named_as_too_slow(sim.peers[0])
        assert longest_all_reduce_s(sim.peers[0]) > 0.8 * ROUND_S

    run_virtual(main())


def has_reported(peer: SimPeer, reason: str) -> bool:
    failures = peer.events_of(events.PeerLost) + peer.events_of(events.RoundAborted)
    return any(reason in failure.reason for failure in failures)


def count_chunks_owned(sim: Simulation, owner: SimPeer, *, round_number: int) -> int:
    ctx = round_context(sim, 0)
    roster = sim.decided(0, round_number).roster
    return ctx.aggregator.make_plan(ctx.run, roster).root.owned[roster.index[owner.id]]


@LONG
def test_a_slow_owner_steps_aside_and_owns_nothing_for_a_while() -> None:
    async def main() -> None:
        sim = Simulation(slow_links_charter(chunks=32), link=Link(window_bytes=2048))
        for number in range(5):
            is_server = number == 0
            rate_bps = 10**7 if is_server else SLOWEST_BPS
            sim.network.declare_rates(peer_identity(number).peer_id, rate_bps, rate_bps)
            await sim.start(number, trains=not is_server, dialable=number < 3)
        await sim.until_round(4, within_s=10 * ROUND_S)
        slow_owner = sim.peers[2]

        # The owner gives up by itself, before anybody's deadline for it has passed.
        sim.network.limit_link(slow_owner.id, 1000)
        await sim.until_round(5, 0, within_s=10 * ROUND_S)
        assert has_reported(slow_owner, "leaves its chunks")
        for number in (0, 1, 3, 4):
            assert not has_reported(sim.peers[number], "leaves its chunks")
            assert not has_reported(sim.peers[number], "no result within")

        sim.network.limit_link(slow_owner.id, 10**6)
        await sim.until_round(10, within_s=10 * ROUND_S)
        assert count_chunks_owned(sim, slow_owner, round_number=7) == 0
        assert count_chunks_owned(sim, slow_owner, round_number=10) > 0

    run_virtual(main())
