"""Measuring a link's upload and download rates from the kernel's TCP counters, with fake sockets and with real ones.

During a round, `LinkMeter` samples its sockets every tenth of a second, which is called a *tick* here. The round's rate
is that of its best window, and a window spans at least half a second and 4 MB in each direction. Rounds in which the
processor was the limit do not count, unless the rate is at most 100 Mbit/s.
"""

import asyncio
import math
import socket
import struct
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from swarm.net.tcp.rates import LinkMeter
from tests.async_tests import in_real_time, in_virtual_time

TICK_S = 0.1
MIB = 2**20
NO_RATES = (0, 0)
# Offsets in Linux's struct tcp_info.
ACKED_AND_RECEIVED_OFFSET = 120
SENT_OFFSET = 200


@dataclass(eq=False)
class FakeSocket:
    """A socket that reports the test's byte counts in the format of Linux."""

    acked: int = 0
    received: int = 0
    sent: int = 0
    is_open: bool = True

    def fileno(self) -> int:
        return 3 if self.is_open else -1

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO)
        info = bytearray(size)
        struct.pack_into("=QQ", info, ACKED_AND_RECEIVED_OFFSET, self.acked, self.received)
        struct.pack_into("=Q", info, SENT_OFFSET, self.sent)
        return bytes(info)


class Tick(NamedTuple):
    up_bytes: int
    down_bytes: int


def steady_flow(bytes_per_tick: int, *, ticks: int) -> list[Tick]:
    return [Tick(bytes_per_tick, bytes_per_tick)] * ticks


def to_bps(bytes_per_tick: int) -> float:
    return 8 * bytes_per_tick / TICK_S


def about_both_ways(rate_bps: float, *, rel: float = 0.01) -> object:
    """Return a value that equals `rates_bps` if both upload and download are close to this rate."""
    return pytest.approx((rate_bps, rate_bps), rel=rel)


class MeteredLink:
    """A meter that watches fake sockets. It starts with one."""

    def __init__(self, first_socket: FakeSocket | None = None) -> None:
        self.meter = LinkMeter()
        self.sockets: list[FakeSocket] = []
        self.watch(first_socket or FakeSocket())

    def watch(self, connection: FakeSocket) -> None:
        self.meter.watch(connection)  # pyright: ignore[reportArgumentType]
        self.sockets.append(connection)

    async def run_round(self, flow: list[Tick], *, busy_share: float = 0.3, busy_for_s: float = math.inf) -> None:
        """Let `flow` pass over each socket while the meter measures.

        Args:
            busy_share: The share of the time in which the peer uses or awaits a processor.
            busy_for_s: The time after which it is idle.
        """
        clock = asyncio.get_running_loop().time
        idle_from_s = clock() + busy_for_s
        measuring = asyncio.create_task(
            self.meter.measure(now_s=clock, busy_s=lambda: busy_share * min(clock(), idle_from_s))
        )
        await asyncio.sleep(0)

        for tick in flow:
            for connection in self.sockets:
                connection.acked += tick.up_bytes
                connection.received += tick.down_bytes
            await asyncio.sleep(TICK_S)

        await asyncio.sleep(0.01)
        measuring.cancel()
        await asyncio.gather(measuring, return_exceptions=True)


def test_rates_are_zero_before_any_measurement() -> None:
    assert LinkMeter().rates_bps == NO_RATES


@in_virtual_time
async def test_the_rate_is_that_of_the_best_half_second() -> None:
    link = MeteredLink()
    slow = Tick(up_bytes=100_000, down_bytes=200_000)
    fast = Tick(up_bytes=5_000_000, down_bytes=2_000_000)

    await link.run_round([slow] * 5 + [fast] * 5 + steady_flow(0, ticks=5))

    assert link.meter.rates_bps == pytest.approx((to_bps(fast.up_bytes), to_bps(fast.down_bytes)), rel=0.01)


@pytest.mark.parametrize("bytes_per_tick", [600_000, 360_000])
@in_virtual_time
async def test_slow_link_uses_a_longer_window_so_that_bursts_distort_it_no_more(bytes_per_tick: int) -> None:
    """60 kB are counted one tick late. That is 1.5 % of a window of 4 MB, whatever the link's rate."""
    late_bytes = 60_000
    link = MeteredLink()
    flow = steady_flow(bytes_per_tick, ticks=14)
    flow += steady_flow(bytes_per_tick - late_bytes, ticks=1)
    flow += steady_flow(bytes_per_tick + late_bytes, ticks=1)
    flow += steady_flow(bytes_per_tick, ticks=14)

    await link.run_round(flow)

    up_bps, _ = link.meter.rates_bps
    assert up_bps / to_bps(bytes_per_tick) == pytest.approx(1.015, abs=0.002)


@in_virtual_time
async def test_connections_are_summed_without_their_earlier_traffic() -> None:
    link = MeteredLink(FakeSocket(acked=10**12, received=10**12))
    link.watch(FakeSocket())

    await link.run_round(steady_flow(500_000, ticks=8))

    assert link.meter.rates_bps == about_both_ways(2 * to_bps(500_000))


@pytest.mark.parametrize(
    "flow",
    [
        pytest.param(steady_flow(1_000_000, ticks=3), id="shorter than half a second"),
        pytest.param(steady_flow(250_000, ticks=15) + steady_flow(0, ticks=100), id="long, but less than 4 MB"),
        pytest.param([Tick(up_bytes=1_000_000, down_bytes=0)] * 8, id="one direction only"),
    ],
)
@in_virtual_time
async def test_round_without_a_full_window_measures_nothing(flow: list[Tick]) -> None:
    link = MeteredLink()

    await link.run_round(flow)

    assert link.meter.rates_bps == NO_RATES


@in_virtual_time
async def test_a_slow_link_is_measured_in_a_long_window() -> None:
    link = MeteredLink()

    await link.run_round(steady_flow(25_000, ticks=200))

    assert link.meter.rates_bps == about_both_ways(to_bps(25_000), rel=0.02)


@in_virtual_time
async def test_the_best_of_the_last_three_rounds_counts() -> None:
    fast = 5_000_000
    slow = 1_000_000
    link = MeteredLink()

    upload_rates_bps = []
    for bytes_per_tick in (fast, slow, slow, slow):
        await link.run_round(steady_flow(bytes_per_tick, ticks=8))
        up_bps, _ = link.meter.rates_bps
        upload_rates_bps.append(up_bps)

    assert upload_rates_bps == pytest.approx([to_bps(fast), to_bps(fast), to_bps(fast), to_bps(slow)], rel=0.01)


@pytest.mark.parametrize(
    ("bytes_per_tick", "rate_when_busy_bps"), [(5_000_000, 0), (1_250_000, 100e6)], ids=["400 Mbit/s", "100 Mbit/s"]
)
@in_virtual_time
async def test_rate_measured_on_a_busy_cpu_counts_only_if_it_is_low(
    bytes_per_tick: int, rate_when_busy_bps: float
) -> None:
    link = MeteredLink()

    await link.run_round(steady_flow(bytes_per_tick, ticks=8), busy_share=0.9)
    assert link.meter.rates_bps == about_both_ways(rate_when_busy_bps)

    await link.run_round(steady_flow(bytes_per_tick, ticks=8), busy_share=0.5)
    assert link.meter.rates_bps == about_both_ways(to_bps(bytes_per_tick))


@in_virtual_time
async def test_quiet_moment_in_a_cpu_bound_round_gives_no_rate() -> None:
    link = MeteredLink()
    busy_part = steady_flow(5_000_000, ticks=15)
    quiet_part = steady_flow(1_500_000, ticks=6)

    await link.run_round(busy_part + quiet_part, busy_share=1.0, busy_for_s=1.5)

    assert link.meter.rates_bps == NO_RATES


@pytest.mark.parametrize(
    ("busy_bytes_per_tick", "rate_bps"),
    [pytest.param(2_100_000, to_bps(2_000_000), id="5 % more is noise"), pytest.param(5_000_000, 0, id="much more")],
)
@in_virtual_time
async def test_a_rate_is_forgotten_when_a_busy_round_has_carried_more(
    busy_bytes_per_tick: int, rate_bps: float
) -> None:
    link = MeteredLink()
    await link.run_round(steady_flow(2_000_000, ticks=8))

    await link.run_round(steady_flow(busy_bytes_per_tick, ticks=8), busy_share=0.9)

    assert link.meter.rates_bps == about_both_ways(rate_bps)


@pytest.mark.parametrize("is_meter_told", [False, True])
@in_virtual_time
async def test_closed_connection_does_not_affect_the_rate(is_meter_told: bool) -> None:
    link = MeteredLink()
    closed_socket = FakeSocket()
    link.meter.watch(closed_socket)  # pyright: ignore[reportArgumentType]
    closed_socket.acked = 10**9
    closed_socket.received = 10**9
    if is_meter_told:
        link.meter.leave(closed_socket)  # pyright: ignore[reportArgumentType]
    else:
        closed_socket.is_open = False

    await link.run_round(steady_flow(1_000_000, ticks=8))

    assert link.meter.rates_bps == about_both_ways(to_bps(1_000_000))


def test_bytes_of_closed_connections_are_reported_once() -> None:
    first_socket = FakeSocket()
    second_socket = FakeSocket()
    link = MeteredLink(first_socket)
    link.watch(second_socket)
    first_socket.sent = 700
    second_socket.sent = 50

    link.meter.leave(first_socket)  # pyright: ignore[reportArgumentType]
    assert link.meter.take_closed_bytes() == 700
    assert link.meter.take_closed_bytes() == 0

    # Only the bytes since the last call count.
    second_socket.sent = 80
    link.meter.leave(second_socket)  # pyright: ignore[reportArgumentType]
    assert link.meter.take_closed_bytes() == 80 - 50


@in_real_time
async def test_real_sockets_are_read() -> None:
    blocks = 8
    has_server_closed = asyncio.Event()

    async def echo_blocks(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(blocks):
            writer.write(await reader.readexactly(MIB))
            await writer.drain()
        writer.close()
        await writer.wait_closed()
        has_server_closed.set()

    server = await asyncio.start_server(echo_blocks, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    reader, writer = await asyncio.open_connection(host, port)
    meter = LinkMeter()
    meter.watch(writer.get_extra_info("socket"))

    for _ in range(blocks):
        writer.write(bytes(MIB))
        await writer.drain()
        await reader.readexactly(MIB)
    await has_server_closed.wait()
    up_bytes, down_bytes = meter._take_new_bytes()
    writer.close()
    await writer.wait_closed()
    server.close()

    # The last block may not be acknowledged yet, and the kernel counts the end of a connection as a byte.
    assert (blocks - 1) * MIB <= up_bytes <= blocks * MIB
    assert down_bytes in (blocks * MIB, blocks * MIB + 1)
    assert meter._take_new_bytes() == (0, 0)
