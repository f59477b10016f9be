"""`tapestry bench wan` emulates distance with a delay line, which holds each packet for half a round trip.

These tests pass it bytes and times directly, so nothing is sent.
"""

from ipaddress import IPv4Address

import pytest

from benchmarks.wan.link_process import DelayLine
from benchmarks.wan.namespace import HEADER_BYTES
from benchmarks.wan.topology import Distance, Host, Topology, host_outer

HOSTS = (Host(rate_bps=1), Host(rate_bps=1), Host(rate_bps=1, region="JP"))


def make_ip_packet(source: IPv4Address, target: IPv4Address, label: int = 0) -> bytes:
    """Return a virtio header, an IPv4 header, and one byte by which packets can be told apart."""
    return bytes(HEADER_BYTES) + b"\x45" + bytes(11) + source.packed + target.packed + bytes([label])


def make_packet(*, to_host: int, label: int = 0) -> bytes:
    """Return a packet from host 0."""
    return make_ip_packet(host_outer(0), host_outer(to_host), label)


def test_a_packet_leaves_one_delay_after_it_came_and_not_before() -> None:
    line = DelayLine(Topology(hosts=HOSTS, round_trip_s=0.04))
    packet = make_packet(to_host=1)

    line.put(packet, 0.5)

    assert line.wait_s(0.5) == pytest.approx(0.02)
    assert list(line.take_due(0.519)) == []
    assert list(line.take_due(0.521)) == [packet]
    assert line.wait_s(0.521) is None


def test_packets_of_one_pair_keep_their_order() -> None:
    line = DelayLine(Topology(hosts=HOSTS, round_trip_s=0.04))
    packets = [make_packet(to_host=1, label=label) for label in range(5)]

    for index, packet in enumerate(packets):
        line.put(packet, index * 0.001)

    assert list(line.take_due(1.0)) == packets


def test_a_near_pair_overtakes_a_far_one() -> None:
    to_japan = Distance(regions=("DE", "JP"), round_trip_s=0.2)
    line = DelayLine(Topology(hosts=HOSTS, round_trip_s=0.02, distances=(to_japan,)))
    far_packet = make_packet(to_host=2)
    near_packet = make_packet(to_host=1)

    line.put(far_packet, 0.0)  # due at 0.1 s
    line.put(near_packet, 0.05)  # due at 0.06 s

    assert list(line.take_due(0.061)) == [near_packet]
    assert line.wait_s(0.06) == pytest.approx(0.04)
    assert list(line.take_due(0.1)) == [far_packet]


def test_overdue_packet_gives_a_wait_of_zero() -> None:
    line = DelayLine(Topology(hosts=HOSTS))

    line.put(make_packet(to_host=1), 1.0)

    assert line.wait_s(5.0) == 0.0


@pytest.mark.parametrize(
    "packet",
    [
        pytest.param(b"", id="empty"),
        pytest.param(bytes(HEADER_BYTES + 4), id="too short"),
        pytest.param(bytes(HEADER_BYTES) + b"\x60" + bytes(60), id="IPv6"),
        pytest.param(make_ip_packet(host_outer(0), IPv4Address("8.8.8.8")), id="to the internet"),
        pytest.param(make_ip_packet(IPv4Address("192.168.77.2"), host_outer(1)), id="from a private address"),
        pytest.param(make_packet(to_host=7), id="to an unknown host"),
    ],
)
def test_packet_that_is_not_between_two_hosts_is_dropped(packet: bytes) -> None:
    line = DelayLine(Topology(hosts=HOSTS))

    line.put(packet, 0.0)

    assert list(line.take_due(1.0)) == []


def test_losses_follow_the_seed_and_come_as_often_as_they_should() -> None:
    def deliver_2000_packets(seed: int) -> list[bytes]:
        line = DelayLine(Topology(hosts=HOSTS, loss=0.1, seed=seed))
        for index in range(2_000):
            line.put(make_packet(to_host=1, label=index % 256), 0.0)
        return list(line.take_due(0.0))

    assert deliver_2000_packets(seed=1) == deliver_2000_packets(seed=1)
    assert deliver_2000_packets(seed=1) != deliver_2000_packets(seed=2)
    assert 1_730 < len(deliver_2000_packets(seed=3)) < 1_870  # five standard deviations around 90 %
