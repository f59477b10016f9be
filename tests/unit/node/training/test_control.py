"""The control socket between a node and its trainer, which carries one JSON message a line.

The trainer has the private data, so the node limits what it can send: no file descriptors, only known messages, and
only a *budget* of bytes, which refills with time and with each new Shared Base.
"""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import numpy as np
import pytest

from swarm.diloco.handle import SupervisedNode
from swarm.errors import ModelError, UsageError
from swarm.node.training import messages
from swarm.node.training.control import (
    BUDGET_BYTES,
    BUDGET_BYTES_PER_BASE,
    BUDGET_BYTES_PER_S,
    ByteBudget,
    ControlSocket,
)
from swarm.node.training.link import NodeEnd, TrainerEnd
from swarm.node.training.messages import MAX_REPORT_BYTES, Begin, Confined, FromTrainer, Progress, TrainerHello
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.sandbox import levels
from swarm.vector.grid import Fragments, Grid
from tests.async_tests import in_real_time
from tests.manual_clock import ManualClock

LIMIT_S = 20.0
CONFINED = Confined(levels.CONFINED, "all of it")
HELLO = TrainerHello("digest")


@asynccontextmanager
async def open_control_socket() -> AsyncIterator[tuple[ControlSocket, socket.socket]]:
    """Yield the node's end, whose clock stands still, and the trainer's raw socket."""
    node_socket, trainer = socket.socketpair()
    control = ControlSocket(node_socket, MAX_REPORT_BYTES, ManualClock())
    with trainer:
        async with asyncio.timeout(LIMIT_S):
            yield control, trainer
        control.close()


async def send_to_node(*lines: bytes) -> list[FromTrainer]:
    """Send a node these lines as its trainer and hang up. Return the messages that it passes on, or raise its error."""
    node_socket, trainer = socket.socketpair()
    shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(elements=4, chunk_elements=64)))
    accepted: list[FromTrainer] = []
    node = await NodeEnd.open(node_socket.detach(), shared, "the charter", "digest", accepted.append)

    with trainer:
        assert msgspec.json.decode(trainer.recv(100), type=Begin).charter == "the charter"
        trainer.sendall(b"".join(line + b"\n" for line in lines))
    async with asyncio.timeout(LIMIT_S):
        await node.listen()
    return accepted


@in_real_time
async def test_lines_are_read_one_by_one_until_the_trainer_closes() -> None:
    async with open_control_socket() as (control, trainer):
        trainer.sendall(b"one\ntw")
        assert await control.readline() == b"one\n"

        trainer.sendall(b"o\n")
        assert await control.readline() == b"two\n"

        trainer.close()
        assert await control.readline() == b""
        control.write(b"this is dropped without an error\n")


@in_real_time
async def test_writes_are_buffered_until_the_trainer_reads_them() -> None:
    data = os.urandom(2_000_000)
    async with open_control_socket() as (control, trainer):
        control.write(data[:1000])
        control.write(data[1000:])

        trainer.setblocking(False)
        received = bytearray()
        while len(received) < len(data):
            received += await asyncio.get_running_loop().sock_recv(trainer, 65_536)

    assert received == data


@in_real_time
async def test_a_descriptor_is_closed_unread_and_ends_the_connection() -> None:
    read_end, write_end = os.pipe()
    async with open_control_socket() as (control, trainer):
        socket.send_fds(trainer, [b'{"t":"Released"}\n'], [write_end, write_end])
        os.close(write_end)

        with pytest.raises(ModelError, match="2 file descriptor"):
            await control.readline()

        assert os.read(read_end, 1) == b"", "a pipe ends only when all copies of its write end are closed"
    os.close(read_end)


@in_real_time
async def test_bytes_beyond_the_budget_are_refused() -> None:
    line = b"x" * 1023 + b"\n"
    async with open_control_socket() as (control, trainer):
        for _ in range(BUDGET_BYTES // len(line)):
            trainer.sendall(line)
            assert await control.readline() == line

        # A new Shared Base grants enough for one more such line.
        control.grant()
        trainer.sendall(line)
        assert await control.readline() == line

        trainer.sendall(b"!\n")
        with pytest.raises(ModelError, match="more to its node than its reports need"):
            await control.readline()


@in_real_time
async def test_overlong_message_is_refused() -> None:
    async with open_control_socket() as (control, trainer):
        trainer.sendall(b"x" * (2 * MAX_REPORT_BYTES + 1))

        with pytest.raises(ModelError, match="is too long"):
            await control.readline()


def test_budget_refills_with_time_and_with_each_base_up_to_its_capacity() -> None:
    clock = ManualClock()
    budget = ByteBudget(clock)
    assert budget.spend(BUDGET_BYTES)
    assert not budget.spend(1)

    clock.now_s += 2.0
    assert not budget.spend(2 * BUDGET_BYTES_PER_S + 1)
    assert budget.spend(2 * BUDGET_BYTES_PER_S)

    budget.grant(BUDGET_BYTES_PER_BASE)
    assert budget.spend(BUDGET_BYTES_PER_BASE)
    assert not budget.spend(1)

    clock.now_s += 1e9
    assert not budget.spend(BUDGET_BYTES + 1)
    assert budget.spend(BUDGET_BYTES)


@in_real_time
async def test_first_message_may_say_how_the_trainer_is_confined() -> None:
    """That one comes from the sandbox's launcher, before the trainer's own code runs."""
    accepted = await send_to_node(msgspec.json.encode(CONFINED), msgspec.json.encode(HELLO))

    assert accepted == [CONFINED, HELLO]


@pytest.mark.parametrize("first_message", [CONFINED, HELLO])
@in_real_time
async def test_later_message_may_not_say_how_the_trainer_is_confined(first_message: FromTrainer) -> None:
    with pytest.raises(ModelError, match="only its launcher may do"):
        await send_to_node(msgspec.json.encode(first_message), msgspec.json.encode(CONFINED))


@pytest.mark.parametrize(
    "line",
    [b"", b"{", b'{"t":"Text","data":"x"}', b'{"t":"Released","data":"x"}', b"\xff"],
    ids=["empty", "truncated", "unknown type", "unknown field", "no text"],
)
@in_real_time
async def test_invalid_message_is_refused(line: bytes) -> None:
    with pytest.raises(ModelError, match=r"^the trainer sent its node something that is not a valid message$"):
        await send_to_node(line)


@in_real_time
async def test_display_only_figures_are_rounded_to_four_digits() -> None:
    report = Progress(round=1, step=2, loss=np.pi, tokens=300, tokens_per_s=12345.678)

    accepted = await send_to_node(msgspec.json.encode(report))

    assert accepted == [Progress(round=1, step=2, loss=3.142, tokens=300, tokens_per_s=12350.0)]


def test_invalid_control_descriptor_variable_is_a_usage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAPESTRY_CONTROL_FD", "no number")

    with pytest.raises(UsageError, match="unset them"):
        SupervisedNode()


def test_a_trainer_reads_a_long_message_in_pieces_and_the_messages_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.node.training.link._READ_BYTES", 100)
    sent = [messages.Base(round=1, table=bytes(4000)), messages.Release(), messages.Finish(round=1)]
    trainer_socket, node_socket = socket.socketpair()
    with trainer_socket, node_socket:
        node_socket.sendall(b"".join(msgspec.json.encode(message) + b"\n" for message in sent))
        trainer = TrainerEnd(trainer_socket)

        assert [trainer.poll() for _ in sent] == sent
        assert trainer.poll() is None
