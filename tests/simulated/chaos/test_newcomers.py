"""Tests of newcomers to a running swarm: one that is much faster than the others, and ones whose download fails."""

import pytest

from benchmarks.engines.lying_transport import corrupt_frame
from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty.permit import Permit
from tests.charters import consortium_charter
from tests.long import LONG, lab_after
from tests.simulated.swarm_helpers import finish_and_check, frame_kind, id_of, in_virtual_time, start_swarm, wait_until
from tests.simulation import Simulation

NEWCOMER = 5


async def start_trained_swarm() -> Simulation:
    """Start three peers and commit three rounds, so that a newcomer has a state to download."""
    sim = await start_swarm(consortium_charter(3), seed=4)
    await sim.until_round(3, within_s=200)
    return sim


async def check_newcomer_contributes(sim: Simulation, *, within_rounds: int) -> None:
    await sim.until_round(sim.committed(0) + within_rounds, 0, NEWCOMER, within_s=200)
    commits = sim.peers[NEWCOMER].events_of(events.RoundCommitted)
    assert any(id_of(NEWCOMER) in commit.contributors for commit in commits)
    assert sim.errors == []
    assert sim.network.errors == []


@pytest.mark.parametrize("newcomer_training_s", lab_after(1, [5.0, 50.0]))
@LONG
@in_virtual_time
async def test_newcomer_that_is_ready_minutes_early_waits_for_the_others(newcomer_training_s: float) -> None:
    """It waits far longer than the deadline after which it would give up on a leader that closes no roster."""
    sim = Simulation(consortium_charter(4, ceiling_s=6.0), seed=1)
    for number in range(4):
        await sim.start(number, training_s=lambda: 90.0)
    await sim.until_round(1)

    newcomer = await sim.start(NEWCOMER, training_s=lambda: newcomer_training_s)
    await sim.until_round(3, 0)

    for commit in sim.peers[0].events_of(events.RoundCommitted)[1:]:
        assert newcomer.id in commit.contributors
        assert commit.attempt == 1
    assert newcomer.events_of(events.UpdateLate) == []
    await finish_and_check(sim)


@in_virtual_time
async def test_a_newcomer_killed_in_its_download_comes_back_and_takes_part() -> None:
    sim = await start_trained_swarm()
    sent_pieces = 0

    def kill_at_the_fifth_piece(source: PeerId, target: PeerId, frame: bytes) -> None:
        nonlocal sent_pieces
        if target == id_of(NEWCOMER) and frame_kind(frame) == "StateChunk":
            sent_pieces += 1
            if sent_pieces == 5:
                sim.kill(NEWCOMER)

    sim.network.on_frame = kill_at_the_fifth_piece
    newcomer = await sim.start(NEWCOMER)
    await wait_until(lambda: not sim.is_alive(NEWCOMER), every_s=0.05, within_s=60)
    assert newcomer.events_of(events.StateReady) == []
    pieces_before_restart = sent_pieces

    await sim.start(NEWCOMER)

    await check_newcomer_contributes(sim, within_rounds=3)
    await finish_and_check(sim)
    assert sent_pieces > pieces_before_restart


@pytest.mark.parametrize("liar", lab_after(1, [0, 2]))
@in_virtual_time
async def test_source_that_corrupts_every_piece_is_dropped_from_the_download(
    liar: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = await start_trained_swarm()
    engine = sim.peers[liar].engine
    assert engine is not None
    real_give_state = engine._state_server.give_state

    async def give_corrupted_state(stream: AuditedStream, request: wire.GetState, head: object) -> None:
        real_send = stream.send

        async def send(frame: wire.Frame, permit: Permit | None = None) -> None:
            await real_send(wire.decode(corrupt_frame(wire.encode(frame)), type(frame)), permit)

        stream.send = send  # pyright: ignore
        await real_give_state(stream, request, head)  # pyright: ignore

    monkeypatch.setattr(engine._state_server, "give_state", give_corrupted_state)

    newcomer = await sim.start(NEWCOMER)

    await check_newcomer_contributes(sim, within_rounds=2)
    await finish_and_check(sim)
    # Events call the source of a download a "donor".
    lost_sources = [event for event in newcomer.events_of(events.PeerLost) if event.role == "donor"]
    assert [event.peer for event in lost_sources if "not what its digest says" in event.reason] == [id_of(liar)]
    assert newcomer.events_of(events.StateReady)[0].source == "download"
