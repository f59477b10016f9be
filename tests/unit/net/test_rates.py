"""Measuring link rates from the kernel's TCP counters, with fake sockets and with real ones."""

import asyncio
import socket
import struct

import pytest

from benchmarks.memory_network import run_virtual
from swarm.net.tcp.rates import LinkMeter


class FakeSocket:
    """Says how many bytes were acknowledged and received, as Linux does."""

    def __init__(self) -> None:
        self.acked = self.received = self.sent = 0
        self.is_open = True

    def fileno(self) -> int:
        return 3 if self.is_open else -1

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO)
        info = bytearray(size)
        struct.pack_into("=QQ", info, 120, self.acked, self.received)
        struct.pack_into("=Q", info, 200, self.sent)
        return bytes(info)


def watched(meter: LinkMeter) -> FakeSocket:
    made = FakeSocket()
    meter.watch(made)  # pyright: ignore[reportArgumentType]
    return made


async def measure(
    meter: LinkMeter, flow: list[tuple[int, int]], *sockets: FakeSocket, busy: float = 0.3, busy_for_s: float = 1e9
) -> None:
    """Lets bytes flow over all sockets, a pair (up, down) for each tenth of a second, while the meter measures.

    `busy` is the part of the time in which the thread works or waits for a processor.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + busy_for_s
    measuring = asyncio.create_task(meter.measure(loop.time, lambda: busy * min(loop.time(), until_s)))
    await asyncio.sleep(0)
    for up, down in flow:
        for connection in sockets:
            connection.acked += up
            connection.received += down
        await asyncio.sleep(0.1)
    await asyncio.sleep(0.01)
    measuring.cancel()
    await asyncio.gather(measuring, return_exceptions=True)


def test_rates_are_zero_before_any_measurement() -> None:
    assert LinkMeter().rates_bps == (0, 0)


def test_the_rate_is_that_of_the_best_half_second() -> None:
    async def main() -> None:
        meter = LinkMeter()
        connection = watched(meter)
        await measure(meter, [(100_000, 200_000)] * 5 + [(5_000_000, 2_000_000)] * 5 + [(0, 0)] * 5, connection)
        assert meter.rates_bps == pytest.approx((8 * 50_000_000, 8 * 20_000_000), rel=0.01)

    run_virtual(main())


def test_slow_link_uses_a_longer_window_so_that_bursts_distort_it_no_more() -> None:
    """Each link carries an even flow and one delayed batch of 60 kB: both rates are 1.5 % too high."""

    async def main() -> None:
        rates = []
        for size in (600_000, 360_000):
            meter = LinkMeter()
            connection = watched(meter)
            flow = [(size, size)] * 30
            flow[14:16] = [(size - 60_000, size - 60_000), (size + 60_000, size + 60_000)]
            await measure(meter, flow, connection)
            rates.append(meter.rates_bps[0] / (80 * size))
        assert rates == pytest.approx([1.015, 1.015], abs=0.002)

    run_virtual(main())


def test_connections_are_summed_without_their_earlier_traffic() -> None:
    async def main() -> None:
        meter = LinkMeter()
        first = FakeSocket()
        first.acked = first.received = 10**12
        meter.watch(first)  # pyright: ignore[reportArgumentType]
        await measure(meter, [(500_000, 500_000)] * 8, first, watched(meter))
        assert meter.rates_bps == pytest.approx((8 * 10_000_000, 8 * 10_000_000), rel=0.01)

    run_virtual(main())


def test_a_round_shorter_than_half_a_second_measures_nothing() -> None:
    async def main() -> None:
        meter = LinkMeter()
        await measure(meter, [(10**6, 10**6)] * 3, watched(meter))
        assert meter.rates_bps == (0, 0)

    run_virtual(main())


def test_a_round_of_few_bytes_measures_nothing_however_long_it_takes() -> None:
    """The rate in such a window says more about distances and waiting than about the link."""

    async def main() -> None:
        meter = LinkMeter()
        await measure(meter, [(250_000, 250_000)] * 15 + [(0, 0)] * 100, watched(meter))
        assert meter.rates_bps == (0, 0)

    run_virtual(main())


def test_a_slow_link_is_measured_in_a_long_window() -> None:
    async def main() -> None:
        meter = LinkMeter()
        await measure(meter, [(25_000, 25_000)] * 200, watched(meter))
        assert meter.rates_bps == pytest.approx((2_000_000, 2_000_000), rel=0.02)

    run_virtual(main())


def test_round_with_traffic_in_one_direction_only_is_not_counted() -> None:
    async def main() -> None:
        meter = LinkMeter()
        await measure(meter, [(1_000_000, 0)] * 8, watched(meter))
        assert meter.rates_bps == (0, 0)

    run_virtual(main())


def test_the_best_of_the_last_three_rounds_counts() -> None:
    async def main() -> None:
        meter = LinkMeter()
        connection = watched(meter)
        seen = []
        for size in (5_000_000, 1_000_000, 1_000_000, 1_000_000):
            await measure(meter, [(size, size)] * 8, connection)
            seen.append(round(meter.rates_bps[0] / 800_000_000, 2))
        assert seen == [0.5, 0.5, 0.5, 0.1]

    run_virtual(main())


@pytest.mark.parametrize(("per_tenth", "is_counted"), [(5_000_000, False), (1_250_000, True)])
def test_rate_measured_on_a_busy_cpu_counts_only_if_it_is_low(per_tenth: int, is_counted: bool) -> None:
    async def main() -> None:
        meter = LinkMeter()
        connection = watched(meter)
        await measure(meter, [(per_tenth, per_tenth)] * 8, connection, busy=0.9)
        assert meter.rates_bps == (pytest.approx((80 * per_tenth,) * 2, rel=0.01) if is_counted else (0, 0))
        await measure(meter, [(per_tenth, per_tenth)] * 8, connection, busy=0.5)
        assert meter.rates_bps == pytest.approx((80 * per_tenth,) * 2, rel=0.01)

    run_virtual(main())


def test_quiet_moment_in_a_cpu_bound_round_gives_no_rate() -> None:
    async def main() -> None:
        meter = LinkMeter()
        flow = [(5_000_000, 5_000_000)] * 15 + [(1_500_000, 1_500_000)] * 6
        await measure(meter, flow, watched(meter), busy=1.0, busy_for_s=1.5)
        assert meter.rates_bps == (0, 0)

    run_virtual(main())


@pytest.mark.parametrize(("per_tenth", "rate_bps"), [(2_100_000, 160e6), (5_000_000, 0)])
def test_a_rate_is_forgotten_when_a_busy_round_has_carried_more(per_tenth: int, rate_bps: float) -> None:
    async def main() -> None:
        meter = LinkMeter()
        connection = watched(meter)
        await measure(meter, [(2_000_000, 2_000_000)] * 8, connection)
        await measure(meter, [(per_tenth, per_tenth)] * 8, connection, busy=0.9)
        assert meter.rates_bps == pytest.approx((rate_bps, rate_bps), rel=0.01)

    run_virtual(main())


@pytest.mark.parametrize("how", ["closed", "left"])
def test_closed_connection_does_not_affect_the_rate(how: str) -> None:
    async def main() -> None:
        meter = LinkMeter()
        gone = watched(meter)
        there = watched(meter)
        gone.acked = gone.received = 10**9
        if how == "closed":
            gone.is_open = False
        else:
            meter.leave(gone)  # pyright: ignore[reportArgumentType]
        await measure(meter, [(1_000_000, 1_000_000)] * 8, there)
        assert meter.rates_bps == pytest.approx((80_000_000, 80_000_000), rel=0.01)

    run_virtual(main())


def test_bytes_of_closed_connections_are_reported_once() -> None:
    meter = LinkMeter()
    first = watched(meter)
    second = watched(meter)
    first.sent, second.sent = 700, 50
    meter.leave(first)  # pyright: ignore[reportArgumentType]
    assert meter.take_closed_bytes() == 700
    assert meter.take_closed_bytes() == 0
    second.sent = 80
    meter.leave(second)  # pyright: ignore[reportArgumentType]
    assert meter.take_closed_bytes() == 30  # its bytes before the last call were in no sum of closed ones


def test_real_sockets_are_read() -> None:
    """Over loopback, the bytes that the kernel counts as acknowledged are those that the other end received."""

    async def main() -> tuple[int, int]:
        took = asyncio.Event()
        megabytes = 8

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            for _ in range(megabytes):
                await reader.readexactly(2**20)
                writer.write(bytes(2**20))
                await writer.drain()
            writer.close()
            await writer.wait_closed()
            took.set()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        meter = LinkMeter()
        meter.watch(writer.get_extra_info("socket"))
        for _ in range(megabytes):
            writer.write(bytes(2**20))
            await writer.drain()
            await reader.readexactly(2**20)
        await took.wait()
        up, down = meter._take_new_bytes()
        writer.close()
        await writer.wait_closed()
        assert meter._take_new_bytes() == (0, 0)
        server.close()
        return up, down

    up, down = asyncio.run(main())
    assert up <= 8 * 2**20 <= up + 2**20
    assert 0 <= down - 8 * 2**20 <= 1  # the kernel counts the end of a connection as a byte
