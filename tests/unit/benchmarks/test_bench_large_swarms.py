"""Tests the simulation of volunteers' PCs (`tapestry bench home`) for swarms too large to read the whole DHT.

In such a swarm, most peers read only a sample of the DHT's announcements, and the simulated network connects only
peers whose announcements were read. A *full* round is one that is on time and counts every PC.
"""

import pytest

from benchmarks.home import day
from benchmarks.home.measure import longest_streak
from benchmarks.home.network import HomeDHT
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from tests.lab.thousand import simulate_public_run
from tests.long import LONG

PCS = MAX_SAMPLE_ENTRIES + 8


@LONG
def test_peers_that_sample_the_dht_find_their_owners_and_keep_rounds_on_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Volunteers own chunks from round 3 on, so the run needs three rounds to show that the others find them."""
    readers_of_whole_dht = set[PeerId]()
    real_announcements = HomeDHT.announcements

    async def read_whole_dht(dht: HomeDHT) -> object:
        readers_of_whole_dht.add(dht._peer)
        return await real_announcements(dht)

    monkeypatch.setattr(HomeDHT, "announcements", read_whole_dht)
    monkeypatch.setattr(day, "MAX_DOWNLOADING", MAX_SAMPLE_ENTRIES)  # the other PCs begin with the state
    twenty_minutes_in_days = 20 * 60 / day.DAY_S

    result = simulate_public_run(PCS, twenty_minutes_in_days)

    assert result.errors == []
    assert result.forks == 0
    assert result.full_rounds == 3
    assert result.counted_share is not None
    assert result.counted_share > 0.99
    assert result.samples[-1].counted == PCS
    assert result.peak_owner_share == 1, "at first, the server owns all chunks"
    assert len(readers_of_whole_dht) <= 5, "only the server and the voters"


def test_late_round_or_missing_pc_ends_a_streak_of_full_rounds() -> None:
    # `are_full` says whether each of five rounds counted every PC, and `on_time` whether the next followed on time.
    assert longest_streak(are_full=[True] * 5, on_time=[True] * 4) == 5
    assert longest_streak(are_full=[True] * 5, on_time=[True, False, True, True]) == 3
    assert longest_streak(are_full=[True, False, True, True, False], on_time=[True] * 4) == 2


def test_a_thousand_pcs_stay_on_for_an_hour_and_then_some_lose_power() -> None:
    setup = day.Setup(
        peers=1000,
        days=2 / 24,
        seed=0,
        servers=6,
        up_mbit=20,
        down_mbit=100,
        server_mbit=1000,
        nat_share=0.8,
        night_share=0.8,
    )

    hosts = day.hosts(setup)

    assert [host.kind for host in hosts] == ["server"] * setup.servers + ["steady"] * setup.peers
    pcs = hosts[setup.servers :]
    assert sum(pc.is_dialable for pc in pcs) == 200, "the fifth that is not behind NAT"
    # No PC goes off in the first hour, and between 31 and 70 do in the second.
    first_off_s = sorted(pc.stays[0].to_s for pc in pcs)
    assert day.HOUR_S < first_off_s[0] < first_off_s[30] < 2 * day.HOUR_S < first_off_s[70]
