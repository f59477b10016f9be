"""What `swarm.platform.loop` and `swarm.platform.sockets` promise on every system."""

import asyncio
import os
import signal
import socket
import threading
from contextlib import suppress

import pytest

from swarm.net.tcp.pipe import take_over
from swarm.node.training.control import ControlSocket
from swarm.platform.loop import run_loop
from swarm.platform.sockets import wait_for_pipe, writable_sockets
from swarm.vector.threads import THREADED_FROM_BYTES


def test_the_loop_watches_a_control_socket() -> None:
    async def receive_line() -> bytes:
        ours, theirs = socket.socketpair()
        control = ControlSocket(ours, max_line_bytes=100)
        with theirs:
            theirs.sendall(b"report\n")
            line = await control.readline()
        control.close()
        return line

    assert run_loop(receive_line()) == b"report\n"


def test_ctrl_c_wakes_an_idle_loop() -> None:
    async def wait_forever() -> None:
        threading.Timer(0.1, signal.raise_signal, [signal.SIGINT]).start()
        await asyncio.Event().wait()

    with pytest.raises(KeyboardInterrupt):
        run_loop(wait_forever())


def test_threads_transfer_a_large_frame() -> None:
    frame = os.urandom(4 * THREADED_FROM_BYTES)
    received = bytearray(len(frame))

    async def transfer() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            ends = (socket.create_connection(listener.getsockname()), listener.accept()[0])
        streams = [await asyncio.open_connection(sock=end) for end in ends]
        sender, receiver = (take_over(*stream) for stream in streams)
        await asyncio.gather(sender.write_frame(memoryview(frame)), receiver.read_into(memoryview(received)))
        for _, writer in streams:
            writer.close()

    run_loop(transfer())
    assert received == frame


def test_a_full_socket_is_not_writable() -> None:
    full, empty = socket.socketpair()
    with full, empty:
        full.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                full.send(bytes(2**16))

        assert writable_sockets([full.fileno(), empty.fileno()]) == [empty.fileno()]
    assert writable_sockets([]) == []


def test_a_pipe_is_ready_with_data_and_at_its_end() -> None:
    reader, writer = os.pipe()
    assert not wait_for_pipe(reader, 0.01)

    os.write(writer, b"x")
    assert wait_for_pipe(reader, 10)

    os.read(reader, 1)
    os.close(writer)
    assert wait_for_pipe(reader, 10)
    os.close(reader)
