"""`tapestry bench wan` measures rounds on an emulated network: how it reads /proc, and what it computes from that."""

from types import SimpleNamespace

import msgspec
import pytest

from benchmarks.harness import Machine, Sample, to_json
from benchmarks.wan import lab, machine_load, run
from benchmarks.wan.lab import Counters, Traffic
from benchmarks.wan.measure import Result, summarise_rounds
from benchmarks.wan.scenarios import select_scenarios

_NET_DEV = """Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed
    lo:       0       0    0    0    0     0          0         0        0       0    0    0    0     0       0          0
  tun0: 279180124  167555    0    3    0     0          0         0 279181424  167580    0    4    0     0       0          0
    h1:     700      42    0    0    0     0          0         0      900      41    0    0    0     0       0          0
"""  # noqa: E501 (as the kernel prints it)


def test_what_a_router_received_is_what_the_host_sent() -> None:
    assert lab.traffic_from_router(_NET_DEV, "h1") == Traffic(out_bytes=700, in_bytes=900)


def test_drops_are_counted_in_both_directions() -> None:
    assert lab.drops(_NET_DEV, "tun0") == 3 + 4


def test_an_interface_that_is_not_there_is_an_error() -> None:
    with pytest.raises(KeyError):
        lab.drops(_NET_DEV, "h10")


def test_counters_are_compared_link_by_link() -> None:
    before = Counters((Traffic(1, 2),), (Traffic(10, 20),), 1)
    now = Counters((Traffic(5, 7),), (Traffic(100, 30),), 1)

    assert now.since(before) == Counters((Traffic(4, 5),), (Traffic(90, 10),), 0)


@pytest.mark.parametrize(("own_niceness", "busy"), [(0, 145), (10, 145 + 50)])
def test_stolen_time_is_busy_and_niced_time_only_for_a_niced_benchmark(
    monkeypatch: pytest.MonkeyPatch, own_niceness: int, busy: int
) -> None:
    cpu_times = SimpleNamespace(user=100, nice=50, system=30, idle=800, iowait=5, irq=1, softirq=2, steal=12)
    monkeypatch.setattr("psutil.cpu_times", lambda: cpu_times)
    monkeypatch.setattr("os.nice", lambda _: own_niceness)

    assert machine_load.read(1.0) == machine_load.Reading(1.0, busy=busy, total=1_000)


def test_the_busy_share_is_taken_between_the_readings_around_a_phase() -> None:
    readings = [
        machine_load.Reading(0.0, busy=0, total=0),
        machine_load.Reading(1.0, busy=100, total=100),
        machine_load.Reading(2.0, busy=150, total=200),
        machine_load.Reading(3.0, busy=160, total=300),
    ]

    assert machine_load.busy_share(readings, begin_s=1.5, end_s=1.9) == 0.5
    assert machine_load.busy_share(readings, begin_s=0.0, end_s=9.0) == 160 / 300


def make_round(*, data_s: float, cpu_busy: float) -> Sample:
    return {
        "form_s": 0.1,
        "data_s": data_s,
        "commit_s": 0.2,
        "cpu_s_per_peer": 1.0,
        "link_cpu_s": 0.5,
        "cpu_busy": cpu_busy,
        "border_bytes": 1_000,
        "sent_abroad_bytes": 900,
        "host_bytes": 2_000,
        "core_drops": 1,
        "rms_error": 0.01,
    }


def summarise(*rounds: Sample) -> Result:
    """Summarise rounds whose ideal time is 9 s."""
    (scenario,) = select_scenarios(["regions"])
    return summarise_rounds(scenario, rounds, encoded_bytes=56_250_000, mb=1, rest_s=0.0, incomplete_rounds=0)


def test_efficiency_is_of_the_median_round() -> None:
    result = summarise(
        make_round(data_s=9.0, cpu_busy=0.2),
        make_round(data_s=10.0, cpu_busy=0.3),
        make_round(data_s=90.0, cpu_busy=0.99),
    )

    assert result.seconds == 10.0
    assert result.efficiency == 9 / 10
    assert result.saturated is False
    assert result.core_drops == 3, "drops are added up"
    assert result.spread["data_s"] == (9.0, 90.0)


def test_saturated_machine_is_flagged_in_json_and_in_the_table() -> None:
    result = summarise(make_round(data_s=10.0, cpu_busy=0.95))
    machine = Machine(cpu="c", cores=2, memory_bytes=1, kernel="k", python="3", packages={}, load_1m=0.0)
    document = run.Document(machine=machine, congestion_control="cubic", scenarios=(result,))

    (parsed,) = msgspec.json.decode(to_json(document))["scenarios"]
    table = run.tables([result])[0]

    assert parsed["saturated"] is True
    assert {"name", "peers", "seconds", "ideal_s", "efficiency", "border_bytes"} <= set(parsed)
    assert any("90%*" in list(column.cells) for column in table.columns)
