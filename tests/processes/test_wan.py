"""Tests of the WAN lab on real network namespaces: rates, delays, borders, NAT and cleanup.

A busy machine only makes links slower, so these bounds hold on any machine. `make lab NAME=timing` checks the
opposite bounds. If this user cannot create network namespaces, each test asserts that the lab reports that in one
line.
"""

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness import BenchError
from benchmarks.wan import lab, measure, probe
from benchmarks.wan.lab import Lab
from benchmarks.wan.scenarios import Scenario
from benchmarks.wan.topology import Border, Host, Topology
from swarm.errors import NetworkError
from swarm.sandbox.kernel import system_call
from tests.processes.commands import LIMIT_S
from tests.processes.namespace_support import can_build_network, refusal_expected_where_impossible, used_capacity_share

_MBIT = 1_000_000
_ROUND_TRIP_S = 0.04


def test_no_link_exceeds_its_configured_rate() -> None:
    hosts = (Host(rate_bps=20 * _MBIT), Host(rate_bps=20 * _MBIT), Host(rate_bps=5 * _MBIT))
    with refusal_expected_where_impossible(), lab.start_lab(Topology(hosts=hosts, round_trip_s=_ROUND_TRIP_S)) as built:
        assert probe.round_trip_s(built, 0, 1) >= _ROUND_TRIP_S
        one = probe.transfer(built, [(0, 1), (0, 2)], seconds=1.0)
        source, fast, slow = one.traffic.hosts
        assert 0 < used_capacity_share(source.out_bytes, hosts[0].rate_bps, one) <= 1
        assert 0 < used_capacity_share(slow.in_bytes, hosts[2].rate_bps, one) <= 1
        assert source.out_bytes > fast.in_bytes > 0


def test_a_border_is_shared_and_traffic_at_home_does_not_cross_it() -> None:
    regions = ("DE", "DE", "JP", "JP")
    topology = Topology(
        hosts=tuple(Host(rate_bps=40 * _MBIT, region=region) for region in regions),
        borders=tuple(Border(region=region, rate_bps=10 * _MBIT) for region in ("DE", "JP")),
        round_trip_s=_ROUND_TRIP_S,
    )
    with refusal_expected_where_impossible(), lab.start_lab(topology) as built:
        assert probe.round_trip_s(built, 0, 2) > _ROUND_TRIP_S / 2
        abroad = probe.transfer(built, [(0, 2), (1, 3)], seconds=1.0)
        crossed = abroad.traffic.borders[0].out_bytes
        assert 0 < used_capacity_share(crossed, 10 * _MBIT, abroad) <= 1
        assert crossed <= abroad.traffic.hosts[0].out_bytes + abroad.traffic.hosts[1].out_bytes
        home = probe.transfer(built, [(0, 1)], seconds=1.0)
        assert used_capacity_share(home.traffic.hosts[1].in_bytes, 40 * _MBIT, home) > 0
        assert home.traffic.borders[0].out_bytes < 0.01 * home.traffic.hosts[0].out_bytes


def test_a_host_behind_nat_dials_and_is_not_dialled() -> None:
    topology = Topology(hosts=(Host(rate_bps=20 * _MBIT), Host(rate_bps=20 * _MBIT, nat=True)), round_trip_s=0.01)
    with refusal_expected_where_impossible(nat=True), lab.start_lab(topology) as built:
        assert probe.round_trip_s(built, 1, 0) >= 0.01
        with pytest.raises(NetworkError, match="refused"):
            probe.round_trip_s(built, 0, 1)


def test_a_silent_nat_answers_nobody_and_lets_its_host_dial() -> None:
    hosts = (Host(rate_bps=20 * _MBIT), Host(rate_bps=20 * _MBIT, nat=True, silent=True))
    with refusal_expected_where_impossible(nat=True), lab.start_lab(Topology(hosts=hosts, round_trip_s=0.01)) as built:
        assert probe.round_trip_s(built, 1, 0) >= 0.01
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(probe, "_SOCKET_TIMEOUT_S", 0.5)
            with pytest.raises(NetworkError, match="timed out"):
                probe.round_trip_s(built, 0, 1)


def test_the_engine_averages_between_hosts() -> None:
    scenario = Scenario(
        name="pair",
        about="2 hosts",
        topology=Topology(hosts=(Host(rate_bps=50 * _MBIT), Host(rate_bps=50 * _MBIT)), round_trip_s=0.02),
    )
    messages: list[str] = []
    with refusal_expected_where_impossible():
        found = measure.measure(scenario, mb=1, rounds=1, codec="int8", rest_s=0.0, notify=messages.append)
        assert found.rounds == 1
        # Half of the codes and half of the result leave each host, and TCP's repetitions when the machine is busy.
        assert found.encoded_bytes < found.host_bytes < 3 * found.encoded_bytes
        assert found.seconds > found.ideal_s
        assert 0.001 < found.rms_error < 0.03
        assert len([line for line in messages if line.startswith("pair: round")]) == 1


def test_a_killed_parent_leaves_nothing_behind() -> None:
    code = (
        "import signal\n"
        "from benchmarks.wan import lab\n"
        "from benchmarks.wan.topology import Host, Topology\n"
        "with lab.start_lab(Topology(hosts=(Host(rate_bps=1_000_000),))) as built:\n"
        "    print(built.namespace_of(0), flush=True)\n"
        "    signal.pause()\n"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        assert parent.stderr is not None
        line = parent.stdout.readline().decode().strip()
        if not can_build_network():
            assert b"no network can be built here" in parent.stderr.read()
            return
        namespace = Path(line)  # /proc/<link process>/fd/<namespace>
        link = system_call("pidfd_open", int(namespace.parts[2]), 0)  # conda-forge's Python has no `os.pidfd_open`
        parent.send_signal(signal.SIGKILL)
    ended, _, _ = select.select([link], [], [], LIMIT_S)
    os.close(link)
    assert ended, "the link process outlived its parent"
    assert not namespace.exists()


def test_nothing_is_left_when_the_block_ends() -> None:
    seen: list[Lab] = []
    with refusal_expected_where_impossible(), lab.start_lab(Topology(hosts=(Host(rate_bps=_MBIT),))) as built:
        seen.append(built)
    for one in seen:
        assert not one.namespace_of(0).exists()
        with pytest.raises(BenchError, match="ended"):
            one.check()
