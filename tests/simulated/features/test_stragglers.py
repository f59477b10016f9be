"""Tests that one slow link does not lengthen timed rounds, and that a slow owner gives up its chunks."""

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import Link, run_virtual
from swarm import events
from swarm.charter.needs import with_needs
from tests.long import LONG
from tests.simulated.swarm_helpers import round_context
from tests.simulation import REGIONS, Simulation, make_charter, peer_identity, with_timed_rounds

ROUND_S = 100.0
PEERS = 4


@LONG
@pytest.mark.parametrize("slow", [(3,), (0,)])
def test_rounds_continue_without_a_straggler(slow: tuple[int, ...]) -> None:
    async def main() -> None:
        made = with_timed_rounds(make_charter(1, elements=64 * 2048, chunk_elements=2048, regions=REGIONS[:1]), ROUND_S)
        charter = with_needs(replace(made, deadlines=replace(made.deadlines, slowest_bps=50_000)))  # 21 s for an update
        sim = Simulation(charter, link=Link(window_bytes=8192))
        for number in range(PEERS):
            await sim.start(number, trains=number > 0, dialable=not number)
        await sim.until_round(2, within_s=10 * ROUND_S)
        for number in slow:
            sim.network.limit_link(peer_identity(number).peer_id, 4500 if number == 0 else 800)
        await sim.until_round(3, 0, within_s=10 * ROUND_S)
        named = {note.text.split("…")[1][:8] for note in sim.peers[0].events_of(events.Note) if "too slow" in note.text}
        longest_s = max(each.reduce_s for each in sim.peers[0].events_of(events.Reduced))
        assert named == ({sim.peers[3].id[-8:]} if slow == (3,) else set())
        assert longest_s < 0.7 * ROUND_S if named else longest_s > 0.8 * ROUND_S
        if named:
            await sim.until_round(4, 0, within_s=2 * ROUND_S)
            assert sim.committed(3) < 3, "it is still fetching results"
            assert not [each for each in sim.peers[0].events_of(events.PeerLost) if each.role == "expected"]

    run_virtual(main())


@LONG
def test_a_slow_owner_steps_aside_and_owns_nothing_for_a_while() -> None:
    async def main() -> None:
        made = with_timed_rounds(make_charter(1, elements=64 * 2048, chunk_elements=2048, regions=REGIONS[:1]), ROUND_S)
        charter = with_needs(replace(made, deadlines=replace(made.deadlines, slowest_bps=50_000)))
        sim = Simulation(charter, link=Link(window_bytes=2048))
        for number in range(5):
            rate_bps = 50_000 if number else 10**7
            sim.network.declare_rates(peer_identity(number).peer_id, rate_bps, rate_bps)
            await sim.start(number, trains=number > 0, dialable=number < 3)
        await sim.until_round(4, within_s=10 * ROUND_S)
        sim.network.limit_link(sim.peers[2].id, 1000)
        await sim.until_round(5, 0, within_s=10 * ROUND_S)
        for number, peer in sim.peers.items():
            reasons = [each.reason for each in (*peer.events_of(events.PeerLost), *peer.events_of(events.RoundAborted))]
            assert any("leaves its chunks" in reason for reason in reasons) == (number == 2)
            assert number == 2 or not any("no result within" in reason for reason in reasons)

        sim.network.limit_link(sim.peers[2].id, 10**6)
        await sim.until_round(10, within_s=10 * ROUND_S)
        ctx = round_context(sim, 0)
        rosters = [sim.decided(0, number).roster for number in (7, 10)]
        owned = [ctx.aggregator.make_plan(ctx.run, each).root.owned[each.index[sim.peers[2].id]] for each in rosters]
        assert owned[0] == 0 < owned[1]

    run_virtual(main())
