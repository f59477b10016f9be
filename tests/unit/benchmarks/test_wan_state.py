"""The scenarios of `tapestry bench wan` in which a newcomer downloads the run's state from three sources.

In "state-3" all are honest, in "state-liar" one corrupts its pieces, and in "state-rounds" rounds run meanwhile.
"""

from dataclasses import asdict

import pytest

from benchmarks.engines.lying_transport import corrupt_frame
from benchmarks.harness import Sample
from benchmarks.wan import run, scenarios
from benchmarks.wan.scenarios import STATE_MB, StateScenario
from benchmarks.wan.state_measure import state_result, state_rounds_result
from benchmarks.wan.topology import Host, Topology
from benchmarks.workers.interface import JoinFigures
from swarm.net import wire

MB = 10**6
STATE_SCENARIOS = {scenario.name: scenario for scenario in scenarios.ALL if isinstance(scenario, StateScenario)}
STATE_MBIT = 8 * STATE_MB


def make_join(*, download_s: float, ready_s: float) -> Sample:
    figures = JoinFigures(
        download_s=download_s,
        ready_s=ready_s,
        state_bytes=STATE_MB * MB,
        received_bytes=STATE_MB * MB + 5,
        is_right=True,
    )
    return asdict(figures) | {"cpu_s": 3.0, "donor_cpu_s": 0.5, "link_cpu_s": 2.0, "cpu_busy": 0.5, "core_drops": 1}


def make_round(seconds: float, *, newcomer_bytes: int = 0) -> Sample:
    """Return a round on a saturated machine, which spends all but one second on exchanging data."""
    return {"data_s": seconds - 1, "seconds": seconds, "newcomer_bytes": newcomer_bytes, "cpu_busy": 0.95}


def test_state_scenarios_are_listed_with_the_expected_rates_and_size() -> None:
    names = [entry["name"] for entry in scenarios.describe_scenarios(scenarios.select_scenarios([]))]

    assert names[-3:] == ["state-3", "state-liar", "state-rounds"]
    assert scenarios.select_scenarios(["state-liar"]) == (STATE_SCENARIOS["state-liar"],)
    for scenario in STATE_SCENARIOS.values():
        assert [host.rate_bps // MB for host in scenario.topology.hosts] == [100, 100, 100, 300]
        assert scenario.mb == 400


def test_ideal_time_is_limited_by_the_honest_sources_or_the_newcomers_link() -> None:
    hosts = tuple(Host(rate_bps=mbit * 10**6) for mbit in (100, 100, 50))  # the newcomer is the last
    slow_newcomer = StateScenario(name="", about="", topology=Topology(hosts=hosts))

    assert STATE_SCENARIOS["state-3"].ideal_s(STATE_MB * MB) == pytest.approx(STATE_MBIT / 300)
    assert STATE_SCENARIOS["state-liar"].ideal_s(STATE_MB * MB) == pytest.approx(STATE_MBIT / 200)
    assert slow_newcomer.ideal_s(50 * MB) == pytest.approx(8)


def test_joins_become_medians_and_shares() -> None:
    joins = [
        make_join(download_s=12.0, ready_s=13.0),
        make_join(download_s=20.0, ready_s=25.0),
        make_join(download_s=10.0, ready_s=11.0),
    ]

    result = state_result(STATE_SCENARIOS["state-3"], joins)

    assert (result.seconds, result.ready_s) == (12.0, 13.0)
    assert (result.rounds, result.core_drops) == (3, 3)
    assert result.efficiency == pytest.approx(result.link_share)
    assert result.link_share == pytest.approx(STATE_MBIT / 300 / 12.0)
    assert result.spread["download_s"] == (10.0, 20.0)
    assert not result.saturated


def test_rounds_are_compared_by_their_medians() -> None:
    usual = [make_round(10), make_round(11), make_round(30)]
    during_download = [make_round(12, newcomer_bytes=4), make_round(13, newcomer_bytes=6)]

    result = state_rounds_result(STATE_SCENARIOS["state-rounds"], usual, during_download)

    assert (result.usual_s, result.seconds, result.newcomer_bytes) == (11, 12.5, 5)
    assert result.slowdown == pytest.approx(12.5 / 11)
    assert result.data_slowdown == pytest.approx(11.5 / 10)
    assert result.saturated


def test_state_scenarios_share_one_table() -> None:
    results = (
        state_result(STATE_SCENARIOS["state-3"], [make_join(download_s=12.0, ready_s=13.0)]),
        state_rounds_result(STATE_SCENARIOS["state-rounds"], [make_round(10)], [make_round(11, newcomer_bytes=1)]),
    )

    (table,) = run.tables(results)

    assert table.row_count == 2
    assert run.tables(()) == []


def test_a_liar_changes_one_bit_of_each_piece() -> None:
    piece = wire.StateChunk(3, bytes(9))

    corrupted = wire.decode(corrupt_frame(wire.encode(piece)), wire.StateChunk)

    assert corrupted.index == piece.index
    assert len(corrupted.data) == len(piece.data)
    assert sum(byte.bit_count() for byte in corrupted.data) == 1


def test_a_liar_leaves_other_messages_alone() -> None:
    for message in (wire.StateIs((b"leaf",)), wire.Missing(), wire.Status(1, b"", 0, ""), wire.GetState(0, (1,))):
        assert corrupt_frame(wire.encode(message)) == wire.encode(message)
