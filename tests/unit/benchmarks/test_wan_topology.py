"""The networks that `tapestry bench wan` emulates, and its scenarios on them.

Hosts are referred to by their index. A *border* is a link that all hosts of a region share to reach the others.
"""

import pytest

from benchmarks.wan.probe import allowed_bps
from benchmarks.wan.scenarios import ALL, Scenario, StateScenario, select_scenarios, slower
from benchmarks.wan.topology import Border, Distance, Host, Topology, host_inner, host_outer
from swarm.errors import UsageError

GERMAN_HOST = Host(rate_bps=1_000_000)
JAPANESE_HOST = Host(rate_bps=1_000_000, region="JP")


def test_distances_are_exceptions_to_the_round_trip_in_either_direction() -> None:
    distance = Distance(regions=("JP", "DE"), round_trip_s=0.2)
    topology = Topology(hosts=(GERMAN_HOST, JAPANESE_HOST, JAPANESE_HOST), round_trip_s=0.04, distances=(distance,))

    assert topology.one_way_s(0, 1) == topology.one_way_s(1, 0) == 0.1
    assert topology.one_way_s(1, 2) == 0.02
    assert topology.longest_round_trip_s() == 0.2


def test_distance_of_a_region_to_itself_applies_only_inside_it() -> None:
    distance = Distance(regions=("DE", "DE"), round_trip_s=0.01)
    topology = Topology(hosts=(GERMAN_HOST, GERMAN_HOST, JAPANESE_HOST), distances=(distance,))

    assert topology.one_way_s(0, 1) == 0.005
    assert topology.one_way_s(0, 2) == 0.0


def test_border_index_is_found_for_hosts_behind_a_border() -> None:
    topology = Topology(hosts=(GERMAN_HOST, JAPANESE_HOST), borders=(Border(region="JP", rate_bps=1),))

    assert topology.border_index(0) is None
    assert topology.border_index(1) == 0


def test_a_host_behind_nat_is_seen_under_another_address_than_its_own() -> None:
    assert str(host_outer(3)) == "10.77.3.2"
    assert host_inner(3, nat=False) == host_outer(3)
    assert host_inner(3, nat=True) != host_outer(3)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"hosts": ()}, "1 to 200 hosts"),
        ({"hosts": (Host(rate_bps=0),)}, "above zero"),
        ({"loss": 1.0}, "probability below 1"),
        ({"borders": (Border(region="BR", rate_bps=1),)}, "no host is in region BR"),
        ({"distances": (Distance(regions=("DE", "BR"), round_trip_s=1.0),)}, "no host is in region BR"),
        ({"borders": (Border(region="DE", rate_bps=1),) * 2}, "one border at most"),
    ],
)
def test_impossible_topologies_are_refused(change: dict[str, object], cause: str) -> None:
    fields = {"hosts": (GERMAN_HOST,)} | change

    with pytest.raises(ValueError, match=cause):
        Topology(**fields)  # pyright: ignore[reportArgumentType]


def test_scenarios_have_names_of_their_own_and_an_ideal_time() -> None:
    assert len({scenario.name for scenario in ALL}) == len(ALL)
    assert all(scenario.ideal_s(1_000_000) > 0 for scenario in ALL)


@pytest.mark.parametrize(
    ("name", "ideal_s"),
    [
        ("even-100", 8 * 2 * 3 / 4 / 100),  # each of four peers sends three quarters of 8 Mbit twice
        ("even-50", 8 * 2 * 7 / 8 / 50),
        ("unequal-60", 8 * (1 + 2 / 16) / 60),  # a slow peer averages only a sixteenth of the vector
        ("unequal-20", 8 / 20),  # here it averages nothing
        ("regions", 8 / 50),  # the vector crosses the border once
    ],
)
def test_ideal_times_of_a_megabyte(name: str, ideal_s: float) -> None:
    assert select_scenarios([name])[0].ideal_s(1_000_000) == pytest.approx(ideal_s)


def test_scenarios_are_chosen_by_name_and_an_unknown_one_is_named() -> None:
    assert [scenario.name for scenario in select_scenarios(["regions", "even-50"])] == ["regions", "even-50"]
    assert select_scenarios([]) == ALL
    with pytest.raises(UsageError, match="'odd-50'"):
        select_scenarios(["odd-50"])


@pytest.mark.parametrize("scenario", ALL, ids=lambda scenario: scenario.name)
def test_slowing_a_scenario_scales_all_links_and_the_ideal_time(scenario: Scenario | StateScenario) -> None:
    halved = slower(scenario, 2)

    assert halved.ideal_s(10**6) == pytest.approx(2 * scenario.ideal_s(10**6))
    assert [2 * rate for rate in halved.topology.rates_bps] == list(scenario.topology.rates_bps)
    assert halved.topology.round_trip_s == scenario.topology.round_trip_s
    assert "divided by 2" in halved.about
    assert slower(scenario, 1) is scenario


def test_flows_are_limited_by_their_slower_end_and_their_shared_border() -> None:
    hosts = (Host(rate_bps=200), Host(rate_bps=100), Host(rate_bps=300, region="JP"), Host(rate_bps=300, region="JP"))
    borders = (Border(region="DE", rate_bps=250), Border(region="JP", rate_bps=250))
    topology = Topology(hosts=hosts, borders=borders)
    within_germany = [(0, 1)]
    to_japan = [(0, 2), (1, 3)]
    from_japan = [(2, 0), (3, 1)]

    assert allowed_bps(topology, within_germany) == 100
    assert allowed_bps(topology, to_japan) == 250
    assert allowed_bps(topology, to_japan + from_japan) == 2 * 250
    assert allowed_bps(Topology(hosts=hosts), to_japan) == 200 + 100
