"""The node's end of the control socket to its trainer: it reads lines, limits bytes and refuses file descriptors."""

import array
import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from swarm.errors import ModelError
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training import messages
from swarm.node.training.control import (
    BUDGET_BYTES,
    BUDGET_BYTES_PER_BASE,
    BUDGET_BYTES_PER_S,
    ByteBudget,
    ControlSocket,
)
from swarm.node.training.link import NodeEnd, TrainerEnd
from swarm.node.training.messages import MAX_REPORT_BYTES, Begin, Confined, Progress, TrainerHello
from swarm.node.training.shared_vectors import SharedVectors
from swarm.sandbox import levels
from swarm.vector.grid import Fragments, Grid

LIMIT_S = 20.0


class ManualClock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def play(scene: Callable[[ControlSocket, socket.socket, ManualClock], Coroutine[Any, Any, None]]) -> None:
    async def run() -> None:
        clock = ManualClock()
        node, trainer = socket.socketpair()
        control = ControlSocket(node, MAX_REPORT_BYTES, clock)
        async with asyncio.timeout(LIMIT_S):
            await scene(control, trainer, clock)
        control.close()
        trainer.close()

    asyncio.run(run())


def test_lines_are_read_one_by_one_until_the_trainer_closes() -> None:
    async def scene(control: ControlSocket, trainer: socket.socket, clock: ManualClock) -> None:
        trainer.sendall(b"one\ntw")
        assert await control.readline() == b"one\n"
        trainer.sendall(b"o\n")
        assert await control.readline() == b"two\n"
        trainer.close()
        assert await control.readline() == b""
        control.write(b"to nobody\n")

    play(scene)


def test_writes_are_buffered_until_the_trainer_reads_them() -> None:
    async def scene(control: ControlSocket, trainer: socket.socket, clock: ManualClock) -> None:
        text = os.urandom(2_000_000)
        control.write(text[:1000])
        control.write(text[1000:])
        trainer.setblocking(False)
        loop = asyncio.get_running_loop()
        got = bytearray()
        while len(got) < len(text):
            got += await loop.sock_recv(trainer, 65_536)
        assert bytes(got) == text

    play(scene)


def test_a_descriptor_is_closed_unread_and_ends_the_connection() -> None:
    async def scene(control: ControlSocket, trainer: socket.socket, clock: ManualClock) -> None:
        read_end, write_end = os.pipe()
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [write_end, write_end]))]
        trainer.sendmsg([b'{"t":"Released"}\n'], rights)
        os.close(write_end)
        with pytest.raises(ModelError, match="2 file descriptor"):
            await control.readline()
        assert os.read(read_end, 1) == b"", "nobody holds the other end any more"
        os.close(read_end)

    play(scene)


def test_bytes_beyond_the_budget_are_refused() -> None:
    async def scene(control: ControlSocket, trainer: socket.socket, clock: ManualClock) -> None:
        line = b"x" * 1023 + b"\n"
        for _ in range(BUDGET_BYTES // len(line)):
            trainer.sendall(line)
            assert await control.readline() == line
        control.grant()
        trainer.sendall(line)
        assert await control.readline() == line
        trainer.sendall(b"!\n")
        with pytest.raises(ModelError, match="more to its node than its reports need"):
            await control.readline()

    play(scene)


def test_overlong_message_is_refused() -> None:
    async def scene(control: ControlSocket, trainer: socket.socket, clock: ManualClock) -> None:
        trainer.sendall(b"x" * (2 * MAX_REPORT_BYTES + 1))
        with pytest.raises(ModelError, match="is too long"):
            await control.readline()

    play(scene)


def test_budget_refills_with_time_and_rounds_up_to_its_capacity() -> None:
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


def listen(*lines: bytes) -> tuple[list[Any], str]:
    """The messages that a node reads from these lines, and how the connection ends."""
    heard: list[Any] = []

    async def run() -> None:
        node, trainer = socket.socketpair()
        shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(4, 64)))
        end = await NodeEnd.open(node.detach(), shared, "the charter", "digest", heard.append)
        assert msgspec.json.decode(trainer.recv(100), type=Begin).charter == "the charter"
        trainer.sendall(b"".join(line + b"\n" for line in lines))
        trainer.close()
        async with asyncio.timeout(LIMIT_S):
            await end.listen()

    try:
        asyncio.run(run())
    except ModelError as error:
        return heard, str(error)
    return heard, ""


def test_only_the_first_message_says_how_the_trainer_is_confined() -> None:
    confined = Confined(levels.CONFINED, "all of it")
    first = msgspec.json.encode(confined)
    hello = msgspec.json.encode(TrainerHello("digest"))
    assert listen(first, hello) == ([confined, TrainerHello("digest")], "")
    assert "only its launcher may do" in listen(first, first)[1]
    assert "only its launcher may do" in listen(hello, first)[1]


@pytest.mark.parametrize("line", [b"", b"{", b'{"t":"Text","data":"x"}', b'{"t":"Released","data":"x"}', b"\xff"])
def test_invalid_message_is_refused(line: bytes) -> None:
    assert listen(line)[1] == "the trainer sent its node something that is not a valid message"


def test_display_only_figures_are_rounded() -> None:
    report = Progress(1, 2, np.pi, 300, 12345.678)
    (heard,), _ = listen(msgspec.json.encode(report))
    assert (heard.loss, heard.tokens_per_s, heard.tokens) == (3.142, 12350.0, 300)


def test_invalid_control_descriptor_variable_is_a_usage_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from swarm.diloco.handle import SupervisedNode
    from swarm.errors import UsageError

    monkeypatch.setenv("TAPESTRY_CONTROL_FD", "no number")
    with pytest.raises(UsageError, match="unset them"):
        SupervisedNode()


def test_a_trainer_reads_a_long_table_in_pieces_and_the_message_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.node.training.link._READ_BYTES", 100)
    sent = [messages.Base(1, table=bytes(4000)), messages.Release(), messages.Finish(1)]
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"".join(msgspec.json.encode(message) + b"\n" for message in sent))
        end = TrainerEnd(ours)
        assert [end.poll() for _ in range(4)] == [*sent, None]
