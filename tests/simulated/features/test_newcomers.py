"""Tests that newcomers catch up while rounds continue, and that no peer trains on a base it knows to be stale."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.net import wire
from swarm.node.chain_sync import CATCH_UP_TRIES, MAX_SOURCES, choose_sources
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context, start_timed_run, wait_until
from tests.simulation import Simulation, make_charter, peer_identity, with_timed_rounds

CHUNKS = 32
CHUNK_ELEMENTS = 1024
PIECES = 2 * CHUNKS


def lone_run(bytes_per_s: int) -> Charter:
    made = make_charter(1, elements=CHUNKS * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS)
    training = replace(made.training, fragments=4)
    deadlines = replace(made.deadlines, slowest_bps=6 * bytes_per_s)
    return with_needs(replace(made, training=training, deadlines=deadlines))


@pytest.mark.parametrize("is_clocked", [True, False])
def test_a_download_over_many_rounds_fetches_the_state_about_once(is_clocked: bool) -> None:
    """Without a clock, the lone peer would make results four times as fast as the link carries them."""

    async def main() -> None:
        bytes_per_s = 2500 if is_clocked else 20_000
        sim = Simulation(with_timed_rounds(lone_run(bytes_per_s), 30.0) if is_clocked else lone_run(bytes_per_s))
        sim.training_s = lambda: 0.1
        first = await sim.start(0)
        await sim.until_round(1)
        frames = Counter[bool]()
        sim.network.on_frame = lambda source, target, frame: frames.update([b"StateChunk" in frame[:20]])
        sim.network.limit_link(peer_identity(1).peer_id, bytes_per_s)
        late = await sim.start(1)
        await sim.until_round(1, 1, within_s=300)
        await wait_until(lambda: 1 in counted_peers(sim, 0), every_s=0.5)
        assert late.events_of(events.StateReady)[0].round > 3
        assert PIECES <= frames[True] < 1.3 * PIECES
        assert first.engine is not None
        assert len(first.engine._state_server._pinned._states) == (0 if is_clocked else 1)
        await finish_and_check(sim)

    with memoised():
        run_virtual(main())


def withhold(sim: Simulation, patch: pytest.MonkeyPatch) -> None:
    """Peer 0 gives records, but neither results nor its state."""

    async def give_nothing(*_: object) -> None:
        return

    patch.setattr(sim.peers[0].store, "load_result", lambda *_: None)
    patch.setattr("swarm.sync.state_server.StateServer.give_state", give_nothing)


@pytest.mark.parametrize("case", ["new", "started again", "cut off"])
def test_a_peer_waits_for_the_state_of_a_verified_record_and_does_not_train(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders: list[str] = []
    monkeypatch.setattr("tests.simulation.FakeTrainer.pause", lambda _: orders.append("pause"))

    async def main() -> None:
        sim = await start_timed_run(2, behind_nat=(1, 2), rounds=2)
        number = 3 if case == "new" else 2
        if case == "cut off":
            sim.network.partition([sim.peers[0].id, sim.peers[1].id], [sim.peers[2].id])
        else:
            sim.kill(2)
        await sim.until_round(5, 0)
        sim.kill(1)
        with pytest.MonkeyPatch.context() as patch:
            withhold(sim, patch)
            if case == "cut off":
                sim.network.heal()
            else:
                await sim.start(number, dialable=False)
            patch.setattr("tests.simulation.FakeTrainer.begin", lambda *_, **__: orders.append("begin"))
            await asyncio.sleep(12 * CATCH_UP_TRIES if case == "new" else 60)
            peer = sim.peers[number]
            assert orders == (["pause"] if case == "cut off" else [])
            assert any(note.is_warning and "does not train" in note.text for note in peer.events_of(events.Note))
            assert peer.store.load_record(5) is not None
            assert sim.committed(number) < 5
        await wait_until(lambda: number in counted_peers(sim, 0))
        assert round_context(sim, number).head.round >= 5
        await finish_and_check(sim)

    with memoised():
        run_virtual(main())


def test_sources_include_voters_auxiliary_peers_and_eventually_everybody() -> None:
    peers = [peer_identity(number).peer_id for number in range(20)]
    entry = wire.Announcement("", peers[0], "", b"", (), 1, 0, 0.0, "training", 0.0, False, ())
    known = {peer: replace(entry, dialable=number < 8) for number, peer in enumerate(peers)}
    known[peers[10]] = replace(entry, phase="auxiliary")
    choices = [set(choose_sources(peers, frozenset(peers[11:14]), known, str(salt))) for salt in range(60)]
    for chosen in choices:
        assert len(chosen) == MAX_SOURCES
        assert chosen >= set(peers[10:14])
        assert len(chosen & set(peers[:8])) >= 2
    assert set().union(*choices) == set(peers)
