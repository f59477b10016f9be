"""Downloading the Shared Base from a simulated swarm: the newest round, earlier ones, and after forks and restarts."""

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
from tests.simulated.swarm_helpers import wait_until
from tests.simulation import MEMBER_KEYS, REGIONS, Simulation, make_charter, peer_identity
from tests.unit.peers.tools.export.visitor import VISITOR_ID, make_visitor_download, simulate_rounds


async def take(sim: Simulation, taking: ModelDownload, wanted: int | None, announced: int = 0) -> DownloadedBase:
    await taking.query_peers([peer.id for peer in sim.peers.values()], announced)
    return await taking.fetch(wanted)


def test_recent_rounds_download_exactly_and_unavailable_ones_are_reported() -> None:
    async def main() -> None:
        sim = await simulate_rounds(make_charter(3, regions=REGIONS[:1]), 21)
        taking = make_visitor_download(sim)
        for wanted in (None, 20, 19, 18):
            taken = await take(sim, taking, wanted)
            head = await resume(sim.run_info, sim.peers[0].store, print, until=wanted or 21)
            assert head is not None
            assert head.round == taken.position.round
            assert not taken.doubt
            assert np.array_equal(taken.base_N[:], head.base_N[:])
        assert "claims round 30" in (await take(sim, taking, None, 30)).doubt
        for wanted, cause in ((2, "--archive"), (22, "are at round 21")):
            with pytest.raises(NetworkError, match=cause):
                await take(sim, taking, wanted)
        await sim.finish()

    run_virtual(main())


def test_means_are_not_requested_across_regions() -> None:
    async def main() -> None:
        sim = await simulate_rounds(make_charter(3), 2)
        with pytest.raises(NetworkError, match="round 1"):
            await take(sim, make_visitor_download(sim), 1)
        await sim.finish()

    run_virtual(main())


def test_rounds_that_founders_rolled_back_are_ignored() -> None:
    async def main() -> None:
        sim = await simulate_rounds(make_charter(3, regions=REGIONS[:1]), 3)
        record = sim.decided(0, 1).digest.hex()
        peers = (sim.peers[0].id,)
        restart = restarts.Restart(run_id=sim.run_info.id, term=1, round=1, record=record, peers=peers)
        signed = restarts.sign_restart(restarts.SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0])
        await sim.peers[2].store.save_restarts(encode_restarts([restarts.encode(signed)]))
        assert (await take(sim, make_visitor_download(sim), None)).position.round == 1
        await sim.finish()

    run_virtual(main())


def test_download_picks_the_better_of_two_forks() -> None:
    async def main() -> None:
        sim = await simulate_rounds(
            msgspec.structs.replace(make_charter(3), quorum=Quorum(kind="available")), 5, until=1
        )
        taking = make_visitor_download(sim)
        ids = [sim.peers[number].id for number in range(3)]
        sim.network.partition([ids[0], VISITOR_ID], ids[1:])
        await sim.until_round(5)
        alone = await take(sim, taking, None)
        sim.network.heal()
        assert alone.position.digest != (await take(sim, taking, None)).position.digest == sim.decided(1, 5).digest
        await sim.finish()

    run_virtual(main())


def test_bootstrap_node_without_records_does_not_present_round_0_as_the_newest() -> None:
    async def main() -> None:
        sim = await simulate_rounds(make_charter(3, regions=REGIONS[:1]), 2)
        # This node is no voter, so it knows as little as a consortium's bootstrap node.
        server = await sim.start_witness(7)
        taking = make_visitor_download(sim)
        await taking.query_peers([server.id], 0)
        with pytest.raises(NetworkError, match=r"may not know how far.*STATE/final-model.*--round 0"):
            await taking.fetch(None)
        with pytest.raises(NetworkError, match=r"no peer answers.*state folder"):
            await taking.fetch(2)
        await sim.finish()

    run_virtual(main())


def test_peer_that_missed_the_start_does_not_present_round_0_as_the_newest() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3, regions=REGIONS[:1]))
        late = await sim.start(0)
        taking = make_visitor_download(sim)
        await wait_until(lambda: late.events_of(events.StateReady))
        await taking.query_peers([late.id], 0)
        with pytest.raises(NetworkError, match=r"voters do not answer.*--round 0"):
            await taking.fetch(None)
        assert np.array_equal((await taking.fetch(0)).base_N[:], sim.initial_weights())
        await taking.query_peers([late.id], 0, announced=[peer_identity(1).peer_id])
        taken = await taking.fetch(None)
        assert (taken.position.round, taken.doubt) == (0, ""), "no round can have been committed without both"
        await sim.finish()

    run_virtual(main())


def test_round_from_a_peer_that_was_offline_comes_with_a_warning() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3, regions=REGIONS[:1]))
        late, *others = await asyncio.gather(*map(sim.start, range(3)))
        await sim.until_round(2)
        sim.network.partition([late.id, VISITOR_ID], [peer.id for peer in others])
        await sim.until_round(5, 1, 2)
        taking = make_visitor_download(sim)
        await taking.query_peers([late.id], 0)
        stale = await taking.fetch(None)
        assert stale.position.round == sim.committed(0) < 5
        assert f"round {stale.position.round} may not be the newest" in stale.doubt
        assert "final-model" in stale.doubt
        await sim.finish()

    run_virtual(main())


def test_records_of_an_earlier_visit_show_that_a_node_lags() -> None:
    async def main() -> None:
        sim = await simulate_rounds(make_charter(3, regions=REGIONS[:1]), 2)
        server = await sim.start_witness(7)
        taking = make_visitor_download(sim)
        await take(sim, taking, None)
        later = ModelDownload(sim.run_info, taking._caller, lambda text: None, taking.chain.stored.store)
        await later.query_peers([server.id], 0)
        with pytest.raises(NetworkError, match="has seen round 2"):
            await later.fetch(None)
        assert later.chain.has_only_bootstrap_nodes
        assert later.chain.cached_round == 2
        await sim.finish()

    run_virtual(main())
