"""Tests that newcomers catch up while rounds continue, and that no peer trains on a model that it knows to be stale.

A newcomer downloads the state in pieces, one for each chunk of the Shared Base and of the outer momentum.
"""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.chain_sync import CATCH_UP_TRIES, MAX_SOURCES, choose_sources
from tests.charters import consortium_charter, open_charter
from tests.simulated.features.helpers import small_public_charter
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context, start_timed_run, wait_until
from tests.simulation import FakeTrainer, Simulation, peer_identity

CHUNKS = 32
CHUNK_ELEMENTS = 1024
PIECES = 2 * CHUNKS


def one_peer_charter(newcomer_bytes_per_s: int, round_s: float | None = None) -> Charter:
    make_charter = open_charter if round_s else consortium_charter
    charter = make_charter(genesis=1, round_s=round_s, elements=CHUNKS * CHUNK_ELEMENTS, chunk_elements=CHUNK_ELEMENTS)
    training = replace(charter.training, fragments=4)
    deadlines = replace(charter.deadlines, slowest_bps=6 * newcomer_bytes_per_s)
    return with_needs(replace(charter, training=training, deadlines=deadlines))


@pytest.mark.parametrize(
    ("has_timed_rounds", "bytes_per_s"), [(True, 2500), (False, 20_000)], ids=["timed rounds", "untimed rounds"]
)
def test_a_download_over_many_rounds_fetches_the_state_about_once(has_timed_rounds: bool, bytes_per_s: int) -> None:
    """With timed rounds, the download moves along with the head. Untimed ones are too fast, so a state is pinned."""

    async def main() -> None:
        sim = Simulation(one_peer_charter(bytes_per_s, round_s=30.0 if has_timed_rounds else None))
        sim.training_s = lambda: 0.1
        source = await sim.start(0)
        await sim.until_round(1)
        sent_pieces = 0

        def count_pieces(sender: PeerId, receiver: PeerId, frame: bytes) -> None:
            nonlocal sent_pieces
            if b"StateChunk" in frame[:20]:  # a frame begins with the name of its type
                sent_pieces += 1

        sim.network.on_frame = count_pieces
        sim.network.limit_link(peer_identity(1).peer_id, bytes_per_s)

        newcomer = await sim.start(1)
        await sim.until_round(1, newcomer.number, within_s=300)
        await wait_until(lambda: newcomer.number in counted_peers(sim, 0), every_s=0.5)

        assert newcomer.events_of(events.StateReady)[0].round > 3
        assert PIECES <= sent_pieces < 1.3 * PIECES
        assert source.engine is not None
        assert len(source.engine._state_server._pinned._states) == (0 if has_timed_rounds else 1)
        await finish_and_check(sim)

    run_virtual(main())


def serve_only_records(sim: Simulation, patch: pytest.MonkeyPatch) -> None:
    """Make peer 0 withhold its state, and the results from which a peer could replay rounds."""
    patch.setattr(sim.peers[0].store, "load_result", lambda *_: None)
    patch.setattr("swarm.sync.state_server.StateServer.give_state", AsyncMock(return_value=None))


@pytest.mark.parametrize("case", ["new", "started again", "cut off"])
def test_a_peer_waits_for_the_state_of_a_verified_record_and_does_not_train(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer_calls: list[str] = []
    monkeypatch.setattr(FakeTrainer, "pause", lambda _: trainer_calls.append("pause"))

    async def main() -> None:
        # The lagging peer misses round 5. Then only the server, peer 0, is left to catch up from.
        sim = await start_timed_run(trainers=2, behind_nat=(1, 2), rounds=2, charter=small_public_charter(chunks=2))
        lagging = 3 if case == "new" else 2
        if case == "cut off":
            sim.network.partition([sim.peers[0].id, sim.peers[1].id], [sim.peers[2].id])
        else:
            sim.kill(2)
        await sim.until_round(5, 0)
        sim.kill(1)

        with pytest.MonkeyPatch.context() as patch:
            serve_only_records(sim, patch)
            if case == "cut off":
                sim.network.heal()
            else:
                await sim.start(lagging, dialable=False)
            patch.setattr(FakeTrainer, "begin", lambda *_, **__: trainer_calls.append("begin"))
            await asyncio.sleep(12 * CATCH_UP_TRIES if case == "new" else 60)

            # Only the peer that was cut off has a running trainer to pause.
            assert trainer_calls == (["pause"] if case == "cut off" else [])
            notes = sim.peers[lagging].events_of(events.Note)
            assert any(note.is_warning and "does not train" in note.text for note in notes)
            assert sim.peers[lagging].store.load_record(5) is not None
            assert sim.committed(lagging) < 5

        # Once the server gives its state again, the peer catches up.
        await wait_until(lambda: lagging in counted_peers(sim, 0))
        assert round_context(sim, lagging).head.round >= 5
        await finish_and_check(sim)

    run_virtual(main())


def test_sources_include_voters_auxiliary_peers_and_eventually_everybody() -> None:
    peers = [peer_identity(number).peer_id for number in range(20)]
    dialable = set(peers[:8])
    auxiliary = peers[10]
    voters = frozenset(peers[11:14])
    announcement = wire.Announcement(
        run_id="",
        peer=peers[0],
        region="",
        passport=b"",
        addresses=(),
        round=1,
        tokens=0,
        tokens_per_s=0.0,
        phase="training",
        at=0.0,
        dialable=False,
        relays=(),
    )
    announcements = {peer: replace(announcement, dialable=peer in dialable) for peer in peers}
    announcements[auxiliary] = replace(announcement, phase="auxiliary")
    ever_chosen = set[PeerId]()

    for salt in range(60):
        sources = set(choose_sources(peers, voters, announcements, str(salt)))
        ever_chosen |= sources

        assert len(sources) == MAX_SOURCES
        assert sources >= voters | {auxiliary}
        assert len(sources & dialable) >= 2

    assert ever_chosen == set(peers)
