"""Tests of the WAN lab on real network namespaces: rates, delays, borders, NAT and cleanup.

The lab emulates hosts, which tests name by their index, and the links between them. A border is a link that all hosts
of a region share for their traffic abroad.

A busy machine only makes links slower, so these bounds hold on any machine. `make lab NAME=timing` checks the
opposite bounds.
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
from benchmarks.wan.scenarios import Scenario
from benchmarks.wan.topology import Border, Host, Topology
from swarm.errors import NetworkError
from swarm.sandbox.kernel import system_call
from tests.needs import NEEDS_EMULATED_NAT, NEEDS_EMULATED_NETWORK
from tests.processes.commands import LIMIT_S
from tests.processes.namespace_support import used_capacity_share

pytestmark = NEEDS_EMULATED_NETWORK

MBIT = 1_000_000
ROUND_TRIP_S = 0.04
# The two hosts in the tests of NAT.
PUBLIC_HOST = 0
HOST_BEHIND_NAT = 1

BUILD_NETWORK_AND_WAIT = """
import signal
from benchmarks.wan import lab
from benchmarks.wan.topology import Host, Topology
with lab.start_lab(Topology(hosts=(Host(rate_bps=1_000_000),))) as network:
    print(network.namespace_of(0), flush=True)
    signal.pause()
"""


def test_no_link_exceeds_its_configured_rate() -> None:
    fast_bps = 20 * MBIT
    slow_bps = 5 * MBIT
    hosts = (Host(rate_bps=fast_bps), Host(rate_bps=fast_bps), Host(rate_bps=slow_bps))
    topology = Topology(hosts=hosts, round_trip_s=ROUND_TRIP_S)

    with lab.start_lab(topology) as network:
        assert probe.round_trip_s(network, 0, 1) >= ROUND_TRIP_S

        transfer = probe.transfer(network, [(0, 1), (0, 2)], seconds=1.0)  # host 0 sends to both others at once

        sender, fast_receiver, slow_receiver = transfer.traffic.hosts
        assert 0 < used_capacity_share(sender.out_bytes, fast_bps, transfer) <= 1
        assert 0 < used_capacity_share(slow_receiver.in_bytes, slow_bps, transfer) <= 1
        assert sender.out_bytes > fast_receiver.in_bytes > 0


def test_a_border_is_shared_and_traffic_at_home_does_not_cross_it() -> None:
    host_bps = 40 * MBIT
    border_bps = 10 * MBIT
    topology = Topology(
        hosts=tuple(Host(rate_bps=host_bps, region=region) for region in ("DE", "DE", "JP", "JP")),
        borders=tuple(Border(region=region, rate_bps=border_bps) for region in ("DE", "JP")),
        round_trip_s=ROUND_TRIP_S,
    )

    with lab.start_lab(topology) as network:
        assert probe.round_trip_s(network, 0, 2) > ROUND_TRIP_S / 2

        # Both German hosts send to Japan, and together get no more than the border's rate.
        abroad = probe.transfer(network, [(0, 2), (1, 3)], seconds=1.0)
        crossed_bytes = abroad.traffic.borders[0].out_bytes
        assert 0 < used_capacity_share(crossed_bytes, border_bps, abroad) <= 1
        assert crossed_bytes <= abroad.traffic.hosts[0].out_bytes + abroad.traffic.hosts[1].out_bytes

        # One German host sends to the other, and next to nothing crosses the border.
        at_home = probe.transfer(network, [(0, 1)], seconds=1.0)
        assert used_capacity_share(at_home.traffic.hosts[1].in_bytes, host_bps, at_home) > 0
        assert at_home.traffic.borders[0].out_bytes < 0.01 * at_home.traffic.hosts[0].out_bytes


@NEEDS_EMULATED_NAT
def test_a_host_behind_nat_dials_and_is_not_dialled() -> None:
    topology = Topology(hosts=(Host(rate_bps=20 * MBIT), Host(rate_bps=20 * MBIT, nat=True)), round_trip_s=0.01)

    with lab.start_lab(topology) as network:
        assert probe.round_trip_s(network, HOST_BEHIND_NAT, PUBLIC_HOST) >= topology.round_trip_s
        with pytest.raises(NetworkError, match="refused"):
            probe.round_trip_s(network, PUBLIC_HOST, HOST_BEHIND_NAT)


@NEEDS_EMULATED_NAT
def test_a_silent_nat_answers_nobody_and_lets_its_host_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = (Host(rate_bps=20 * MBIT), Host(rate_bps=20 * MBIT, nat=True, silent=True))
    topology = Topology(hosts=hosts, round_trip_s=0.01)

    with lab.start_lab(topology) as network:
        assert probe.round_trip_s(network, HOST_BEHIND_NAT, PUBLIC_HOST) >= topology.round_trip_s
        monkeypatch.setattr(probe, "_SOCKET_TIMEOUT_S", 0.5)
        with pytest.raises(NetworkError, match="timed out"):
            probe.round_trip_s(network, PUBLIC_HOST, HOST_BEHIND_NAT)


def test_the_engine_averages_between_hosts() -> None:
    topology = Topology(hosts=(Host(rate_bps=50 * MBIT), Host(rate_bps=50 * MBIT)), round_trip_s=0.02)
    scenario = Scenario(name="pair", about="2 hosts", topology=topology)
    messages: list[str] = []

    result = measure.measure(scenario, mb=1, rounds=1, codec="int8", rest_s=0.0, notify=messages.append)

    assert result.rounds == 1
    # Each host sends half of its update and half of the result. On a busy machine, TCP repeats some of that.
    assert result.encoded_bytes < result.host_bytes < 3 * result.encoded_bytes
    assert result.seconds > result.ideal_s
    assert 0.001 < result.rms_error < 0.03, "quantising twice to int8 costs about 1.4 %"
    assert len([line for line in messages if line.startswith("pair: round")]) == 1


def test_a_killed_parent_leaves_nothing_behind() -> None:
    """The lab's namespaces belong to a helper process, which must end when the program that built them is killed."""
    command = [sys.executable, "-c", BUILD_NETWORK_AND_WAIT]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        first_line = parent.stdout.readline().decode().strip()
        namespace = Path(first_line)  # /proc/HELPER_PID/fd/NUMBER
        helper_pid = int(namespace.parts[2])
        helper_fd = system_call("pidfd_open", helper_pid, 0)  # conda-forge's Python has no `os.pidfd_open`

        parent.send_signal(signal.SIGKILL)

    ended, _, _ = select.select([helper_fd], [], [], LIMIT_S)  # a pidfd becomes readable when its process ends
    os.close(helper_fd)
    assert ended, "the helper process outlived its parent"
    assert not namespace.exists()


def test_nothing_is_left_when_the_block_ends() -> None:
    with lab.start_lab(Topology(hosts=(Host(rate_bps=MBIT),))) as network:
        pass

    assert not network.namespace_of(0).exists()
    with pytest.raises(BenchError, match="ended"):
        network.check()
