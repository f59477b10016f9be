"""A swarm that is too large for one group and for whole reads of the DHT, on shared uplinks."""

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
    """Volunteers own chunks from round 3 on. The simulated network connects only peers whose entries were read."""
    read_all = set[PeerId]()
    announcements = HomeDHT.announcements

    async def noted(dht: HomeDHT) -> object:
        read_all.add(dht._peer)
        return await announcements(dht)

    monkeypatch.setattr(HomeDHT, "announcements", noted)
    monkeypatch.setattr(day, "MAX_DOWNLOADING", MAX_SAMPLE_ENTRIES)
    found = simulate_public_run(PCS, 20 * 60 / day.DAY_S)
    assert (found.full_rounds, found.forks, found.errors) == (3, 0, [])
    assert found.counted_share is not None
    assert found.counted_share > 0.99
    assert found.peak_owner_share == 1
    assert found.samples[-1].counted == PCS
    assert len(read_all) <= 5, "the server and the voters"


def test_late_round_or_missing_pc_ends_a_streak_of_full_rounds() -> None:
    assert longest_streak([True] * 5, [True] * 4) == 5
    assert longest_streak([True] * 5, [True, False, True, True]) == 3
    assert longest_streak([True, False, True, True, False], [True] * 4) == 2


def test_a_thousand_pcs_stay_on_for_an_hour_and_then_some_lose_power() -> None:
    links = {"up_mbit": 20, "down_mbit": 100, "server_mbit": 1000, "nat_share": 0.8, "night_share": 0.8}
    hosts = day.hosts(day.Setup(peers=1000, days=2 / 24, seed=0, servers=6, **links))
    ends_s = sorted(pc.stays[0].to_s for pc in hosts[6:])
    assert [host.kind for host in hosts] == ["server"] * 6 + ["steady"] * 1000
    assert sum(pc.is_dialable for pc in hosts[6:]) == 200
    assert day.HOUR_S < ends_s[0] < ends_s[30] < 2 * day.HOUR_S < ends_s[70]
