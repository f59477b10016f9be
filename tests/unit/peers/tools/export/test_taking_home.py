"""Tests how a *visitor*, a machine that takes no part in a run, downloads the Shared Base from a simulated swarm.

The visitor first asks some peers how far the run has come, and then fetches a round. If it cannot tell that this is the
newest round, the result has a `doubt`, which is a warning for the user. The swarm runs in virtual time.
"""

import asyncio

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter import restart as restarts
from swarm.charter.manifest import Quorum
from swarm.errors import NetworkError
from swarm.observer.model_download import DownloadedBase, ModelDownload
from swarm.storage.resume import resume
from swarm.storage.stored_chain import encode_restarts
from swarm.vector.digest import merkle_root
from tests.charters import consortium_charter
from tests.legacy_charters import legacy_charter
from tests.simulated.swarm_helpers import wait_until
from tests.simulation import MEMBER_KEYS, REGIONS, Simulation, peer_identity
from tests.unit.peers.tools.export.visitor import VISITOR_ID, make_visitor_download, simulate_rounds

NEWEST_ROUND = None
SERVER_NUMBER = 7
"""The number of a witness that is no voter, and so knows as little as a consortium's bootstrap node."""


async def fetch_from_all_peers(
    sim: Simulation, download: ModelDownload, round_number: int | None, announced_round: int = 0
) -> DownloadedBase:
    """Ask every peer, and fetch a round. `announced_round` is the last round according to the DHT."""
    await download.query_peers([peer.id for peer in sim.peers.values()], announced_round)
    return await download.fetch(round_number)


def test_recent_rounds_download_exactly_and_unavailable_ones_are_reported() -> None:
    last_round = 21

    async def scenario() -> None:
        sim = await simulate_rounds(consortium_charter(3, elements=1000), rounds=last_round)
        download = make_visitor_download(sim)

        for round_number in (NEWEST_ROUND, 20, 19, 18):
            fetched = await fetch_from_all_peers(sim, download, round_number)
            on_peers_disk = await resume(sim.run_info, sim.peers[0].store, print, until=round_number or last_round)
            assert on_peers_disk is not None
            assert fetched.position.round == on_peers_disk.round
            assert np.array_equal(fetched.base_N[:], on_peers_disk.base_N[:])
            assert merkle_root(fetched.leaves) == fetched.position.state_digest
            assert not fetched.doubt

        # The DHT announces a round that no peer can deliver.
        fetched = await fetch_from_all_peers(sim, download, NEWEST_ROUND, announced_round=30)
        assert "claims round 30" in fetched.doubt

        # Only archiving peers keep old rounds, and nobody has future ones.
        with pytest.raises(NetworkError, match="--archive"):
            await fetch_from_all_peers(sim, download, round_number=2)
        with pytest.raises(NetworkError, match=f"are at round {last_round}"):
            await fetch_from_all_peers(sim, download, round_number=last_round + 1)
        await sim.finish()

    run_virtual(scenario())


def test_an_earlier_round_is_unavailable_in_a_run_of_several_regions() -> None:
    """It would have to be recomputed from that round's means, and those are not requested across regions."""

    async def scenario() -> None:
        sim = await simulate_rounds(consortium_charter(3, regions=REGIONS, min_contributors=1), rounds=2)

        with pytest.raises(NetworkError, match="round 1"):
            await fetch_from_all_peers(sim, make_visitor_download(sim), round_number=1)
        await sim.finish()

    run_virtual(scenario())


def test_rounds_that_founders_rolled_back_are_ignored() -> None:
    async def scenario() -> None:
        sim = await simulate_rounds(consortium_charter(3), rounds=3)
        # The founders sign a restart from round 1, and only one peer has heard of it.
        first_record = sim.decided(0, round_number=1).digest.hex()
        restart = restarts.Restart(
            run_id=sim.run_info.id, term=1, round=1, record=first_record, peers=(sim.peers[0].id,)
        )
        signed = restarts.sign_restart(restarts.SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0])
        await sim.peers[2].store.save_restarts(encode_restarts([restarts.encode(signed)]))

        fetched = await fetch_from_all_peers(sim, make_visitor_download(sim), NEWEST_ROUND)

        assert fetched.position.round == 1
        await sim.finish()

    run_virtual(scenario())


def test_download_picks_the_better_of_two_forks() -> None:
    async def scenario() -> None:
        # With this quorum of earlier releases, both sides of a partition keep committing rounds.
        charter = msgspec.structs.replace(legacy_charter(3), quorum=Quorum(kind="available"))
        sim = await simulate_rounds(charter, rounds=5, until=1)
        download = make_visitor_download(sim)
        sim.network.partition([sim.peers[0].id, VISITOR_ID], [sim.peers[1].id, sim.peers[2].id])
        await sim.until_round(5)

        from_lone_peer = await fetch_from_all_peers(sim, download, NEWEST_ROUND)
        sim.network.heal()
        from_both_sides = await fetch_from_all_peers(sim, download, NEWEST_ROUND)

        majority_digest = sim.decided(1, round_number=5).digest
        assert from_lone_peer.position.digest != majority_digest
        assert from_both_sides.position.digest == majority_digest
        await sim.finish()

    run_virtual(scenario())


def test_bootstrap_node_without_records_does_not_present_round_0_as_the_newest() -> None:
    async def scenario() -> None:
        sim = await simulate_rounds(consortium_charter(3), rounds=2)
        server = await sim.start_witness(SERVER_NUMBER)
        download = make_visitor_download(sim)

        await download.query_peers([server.id], announced_round=0)

        with pytest.raises(NetworkError, match=r"may not know how far.*STATE/final-model.*--round 0"):
            await download.fetch(NEWEST_ROUND)
        with pytest.raises(NetworkError, match=r"no peer answers.*state folder"):
            await download.fetch(2)
        await sim.finish()

    run_virtual(scenario())


def test_peer_that_missed_the_start_does_not_present_round_0_as_the_newest() -> None:
    async def scenario() -> None:
        sim = Simulation(consortium_charter(3))
        lone_peer = await sim.start(0)
        download = make_visitor_download(sim)
        await wait_until(lambda: lone_peer.events_of(events.StateReady))

        # The other two voters could have trained without this peer, so round 0 has to be asked for by number.
        await download.query_peers([lone_peer.id], announced_round=0)
        with pytest.raises(NetworkError, match=r"voters do not answer.*--round 0"):
            await download.fetch(NEWEST_ROUND)
        round_0 = await download.fetch(0)
        assert np.array_equal(round_0.base_N[:], sim.initial_weights())

        # A second voter is in the DHT, at round 0. No round can have been committed without either of the two.
        await download.query_peers([lone_peer.id], announced_round=0, announced=[peer_identity(1).peer_id])
        newest = await download.fetch(NEWEST_ROUND)
        assert newest.position.round == 0
        assert newest.doubt == ""
        await sim.finish()

    run_virtual(scenario())


def test_round_from_a_peer_that_was_offline_comes_with_a_warning() -> None:
    async def scenario() -> None:
        sim = Simulation(consortium_charter(3))
        cut_off, second, third = await asyncio.gather(sim.start(0), sim.start(1), sim.start(2))
        await sim.until_round(2)
        sim.network.partition([cut_off.id, VISITOR_ID], [second.id, third.id])
        connected_peers = (1, 2)
        await sim.until_round(5, *connected_peers)
        download = make_visitor_download(sim)

        await download.query_peers([cut_off.id], announced_round=0)
        fetched = await download.fetch(NEWEST_ROUND)

        assert fetched.position.round == sim.committed(0)
        assert fetched.position.round < 5
        assert f"round {fetched.position.round} may not be the newest" in fetched.doubt
        assert "final-model" in fetched.doubt
        await sim.finish()

    run_virtual(scenario())


def test_records_of_an_earlier_visit_show_that_a_node_lags() -> None:
    async def scenario() -> None:
        sim = await simulate_rounds(consortium_charter(3), rounds=2)
        server = await sim.start_witness(SERVER_NUMBER)
        first_visit = make_visitor_download(sim)
        await fetch_from_all_peers(sim, first_visit, NEWEST_ROUND)
        cached_records = first_visit.chain.stored.store
        second_visit = ModelDownload(sim.run_info, first_visit._caller, report=lambda text: None, store=cached_records)

        await second_visit.query_peers([server.id], announced_round=0)

        with pytest.raises(NetworkError, match="has seen round 2"):
            await second_visit.fetch(NEWEST_ROUND)
        assert second_visit.chain.has_only_bootstrap_nodes
        assert second_visit.chain.cached_round == 2
        await sim.finish()

    run_virtual(scenario())
