"""The pipe under libp2p streams loses and reorders no bytes, and a closed connection raises instead of hanging.

A `Pipe` takes over a connection from asyncio's stream reader after the handshake, to read without extra copies.
"""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast

import pytest
import uvloop

from swarm.net.tcp.pipe import Pipe, take_over
from tests.async_tests import in_virtual_time

HANDSHAKE = b"hello\n"
on_both_event_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@asynccontextmanager
async def open_pipe(early_bytes: bytes = b"") -> AsyncIterator[tuple[Pipe, socket.socket]]:
    """Yield a pipe and the socket at its other end, which has sent `early_bytes` together with the handshake."""
    local, remote = socket.socketpair()
    remote.setblocking(False)
    reader, writer = await asyncio.open_unix_connection(sock=local)
    remote.send(HANDSHAKE + early_bytes)
    assert await reader.readline() == HANDSHAKE
    try:
        async with asyncio.timeout(20):
            yield take_over(reader, writer), remote
    finally:
        writer.close()
        remote.close()


@on_both_event_loops
@pytest.mark.parametrize("seed", range(4))
def test_every_byte_arrives_once_and_in_order(run: Callable[..., None], seed: int) -> None:
    rng = random.Random(seed)
    data = rng.randbytes(3_000_000)
    early_count = rng.choice([0, 10, 90_000])
    read_sizes = [0, 1, 4, 1_000, 2**16 - 1, 2**16, 2**16 + 1, 300_000]

    async def scenario() -> None:
        async with open_pipe(early_bytes=data[:early_count]) as (pipe, remote):
            sending = asyncio.create_task(asyncio.get_running_loop().sock_sendall(remote, data[early_count:]))

            position = 0
            while position < len(data):
                size = min(rng.choice(read_sizes), len(data) - position)
                assert await pipe.read(size) == data[position : position + size]
                position += size
            await sending

    run(scenario())


@on_both_event_loops
@pytest.mark.parametrize("size", [10, 200_000])
def test_a_read_that_cannot_be_completed_fails(run: Callable[..., None], size: int) -> None:
    async def scenario() -> None:
        async with open_pipe() as (pipe, remote):
            remote.send(b"12345")
            assert await pipe.read(2) == b"12"
            reading = asyncio.create_task(pipe.read(size))
            await asyncio.sleep(0)

            remote.close()

            with pytest.raises(ConnectionResetError):
                await reading

    run(scenario())


@on_both_event_loops
def test_closed_pipe_keeps_unread_bytes_and_frees_the_rest_of_its_buffer(run: Callable[..., None]) -> None:
    async def scenario() -> None:
        async with open_pipe() as (pipe, remote):
            remote.send(b"12345")
            await pipe.readable()

            # The pipe has noticed the end of its connection once a write fails.
            pipe._transport.abort()
            with pytest.raises(OSError):
                while True:
                    await asyncio.sleep(0)
                    await pipe.write(b"more")
            await asyncio.sleep(0)

            assert len(pipe._read_ahead) == len(b"12345")
            assert await pipe.read(2) == b"12"
            for more_than_is_left in (4, 100):
                with pytest.raises(OSError):
                    await pipe.read(more_than_is_left)

    run(scenario())


@on_both_event_loops
def test_a_writer_waits_for_a_slow_reader_and_fails_when_it_leaves(run: Callable[..., None]) -> None:
    async def scenario() -> None:
        async with open_pipe() as (pipe, remote):
            writing = asyncio.create_task(pipe.write(b"head", bytes(4_000_000)))
            await asyncio.sleep(0)
            assert not writing.done()
            assert await asyncio.get_running_loop().sock_recv(remote, len(b"head")) == b"head"

            remote.close()

            with pytest.raises(OSError):
                await writing
            with pytest.raises(OSError):
                await pipe.write(b"more")

    run(scenario())


class ManualTransport:
    """A stand-in for asyncio's TCP transport under `pipe`. Bytes arrive when the test calls `deliver`."""

    def __init__(self, tcp_socket: socket.socket) -> None:
        self._socket = tcp_socket
        self.is_paused = False
        self.pipe = Pipe(cast(asyncio.Transport, self), received=b"", has_ended=False)

    async def start_long_read(self) -> asyncio.Task[None]:
        """Let the pipe wait for 200,000 bytes."""
        reading = asyncio.create_task(self.pipe.read_into(memoryview(bytearray(200_000))))
        await asyncio.sleep(0)
        return reading

    def deliver(self, size: int) -> None:
        assert not self.is_paused
        self.pipe.get_buffer(0)[:size] = bytes(size)
        self.pipe.buffer_updated(size)

    def get_extra_info(self, name: str) -> socket.socket | None:
        return self._socket if name == "socket" else None

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def is_closing(self) -> bool:
        return False

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        pass


@in_virtual_time
async def test_long_read_pauses_between_receives_only_on_a_slow_link() -> None:
    """Pausing until about 32 KiB have gathered saves waking up for every packet."""
    with socket.socket() as tcp_socket:
        transport = ManualTransport(tcp_socket)
        reading = await transport.start_long_read()

        # Bytes first arrive at 600 MB/s.
        transport.deliver(1_448)
        await asyncio.sleep(0.0001)
        transport.deliver(60_000)
        assert not transport.is_paused

        # After 20 ms the mean rate is only 3 MB/s, at which 32 KiB take about 10 ms.
        await asyncio.sleep(0.02)
        transport.deliver(1_552)
        assert transport.is_paused
        await asyncio.sleep(0.009)
        assert transport.is_paused
        await asyncio.sleep(0.003)

        # Much more than that has gathered, so the link is not slow after all.
        transport.deliver(100_000)
        assert not transport.is_paused
        transport.deliver(37_000)
        await reading


@in_virtual_time
async def test_read_that_is_cancelled_during_a_pause_does_not_block_the_next() -> None:
    with socket.socket() as tcp_socket:
        transport = ManualTransport(tcp_socket)
        reading = await transport.start_long_read()
        transport.deliver(10)
        await asyncio.sleep(0.1)
        transport.deliver(10)
        assert transport.is_paused

        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading

        next_read = asyncio.create_task(transport.pipe.read(2))
        await asyncio.sleep(0)
        transport.deliver(2)
        assert await next_read == bytes(2)
