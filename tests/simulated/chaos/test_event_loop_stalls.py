"""Tests that no event loop callback processes a whole vector at once, which would make the peer seem dead.

A busy machine can make any one callback slow, whereas a pass over a vector would recur in every round. Each test
therefore measures several rounds, and needs only one in which all callbacks are short.
"""

import asyncio
import gc
import socket
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import patch

import numpy as np

from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.memory_network import Link, VirtualTimeLoop, run_virtual
from swarm.charter.manifest import Mean, RateDecay
from swarm.clock import thread_cpu_s
from swarm.node.training.control import ControlSocket
from swarm.node.training.interface import Update
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import MAX_REPORT_BYTES, read_order
from swarm.node.training.shared_vectors import SharedVectors
from swarm.storage.head import Head
from swarm.vector.grid import Buffer, Fragments, Grid
from swarm.vector.stored import StoredVector
from swarm.vector.threads import Job
from tests.charters import consortium_charter
from tests.long import LONG
from tests.simulation import UPDATE_TOKENS, FakeTrainer, Simulation

ROUNDS = 10
ELEMENTS = 64 * 2**20
"""Large enough that the limit is well above one slice of a long pass, whose duration is the same at any size."""
CHUNK_ELEMENTS = 131_072
MAX_CALLBACK_S = 0.05 * ELEMENTS / (256 * 2**20)
"""50 ms for a vector of a gigabyte, in proportion."""


class StoreWithoutCopies(VolatileStore):
    """A store that keeps vectors by reference. A real disk copies them too, but in threads."""

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        """Keep nothing, to save memory."""


class ConstantTrainer(FakeTrainer):
    """A trainer that hands over the same array in every round, which costs the loop nothing."""

    _update_N = np.zeros(0, np.float32)

    def make_update(self, head: Head) -> Update:
        if not self._update_N.size:
            self._update_N = np.full(head.base_N.size, 0.01, np.float32)
        return Update(self._update_N, UPDATE_TOKENS)


@contextmanager
def time_callbacks(
    loop_class: type[asyncio.BaseEventLoop], current_round: Callable[[], int]
) -> Generator[dict[int, float]]:
    """Yield a dict that fills with the processor time of each round's longest callback."""
    real_call_soon = loop_class.call_soon
    longest_s: dict[int, float] = defaultdict(float)

    def run_and_time(callback: Callable[..., object], *arguments: object) -> None:
        began_s = thread_cpu_s()
        callback(*arguments)
        round_number = current_round()
        longest_s[round_number] = max(longest_s[round_number], thread_cpu_s() - began_s)

    def call_soon(loop: asyncio.BaseEventLoop, *arguments: object, **options: object) -> asyncio.Handle:
        return real_call_soon(loop, run_and_time, *arguments, **options)

    gc.freeze()  # keeps garbage collections short
    with patch.object(loop_class, "call_soon", call_soon):
        yield longest_s


def run_job_untimed(loop: VirtualTimeLoop, job: Job[object]) -> None:
    """Run a worker thread's job in a timer, because `time_callbacks` does not see timers."""
    loop.call_later(0, lambda: loop.call_soon(job.run()))


@LONG
@patch.object(VirtualTimeLoop, "do_job", run_job_untimed)
@patch("tests.simulation.FakeTrainer", ConstantTrainer)
def test_no_callback_of_a_round_grows_with_the_vector() -> None:
    charter = consortium_charter(2, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS)
    sim = Simulation(charter, rounds=ROUNDS, link=Link(window_bytes=CHUNK_ELEMENTS))

    async def run_until_a_round_has_no_stall(longest_s: dict[int, float]) -> bool:
        for number in range(2):
            sim._machine(number).disk.files = StoreWithoutCopies()  # pyright: ignore[reportAttributeAccessIssue]
            await sim.start(number)
        for round_number in range(2, ROUNDS):
            await sim.until_round(round_number + 1)
            if 0 < longest_s[round_number] < MAX_CALLBACK_S:
                return True
        return False

    with time_callbacks(VirtualTimeLoop, current_round=lambda: sim.committed(0)) as longest_s:
        has_round_without_stall = run_virtual(run_until_a_round_has_no_stall(longest_s))

    assert has_round_without_stall, dict(longest_s)


def make_head(base_N: StoredVector) -> Head:
    """Return a stand-in for a head, with only the fields that `NodeEnd` reads."""
    charter = SimpleNamespace(lr_decay=RateDecay(), run=SimpleNamespace(rests_after_plan=False), aggregation=Mean())
    rules = SimpleNamespace(charter=charter, lr_decay=RateDecay(), epoch=0, scoring_round=0)
    return cast(Head, SimpleNamespace(step_settings=None, round=1, record_digest=b"", base_N=base_N, rules=rules))


def make_shared_vectors(path: Path, base_N: StoredVector) -> SharedVectors:
    """Return the memory that node and trainer share, after writing to it so that page faults are not timed."""
    with path.open("w+b") as file:
        shared = SharedVectors.lay_out(file.fileno(), Fragments(base_N.grid))
    copies = [StoredVector.of(shared.grid, base_N, shared.bases) for _ in range(2)]
    for copy in copies:
        copy.release()
    return shared


async def receive_two_lines(connection: socket.socket) -> list[bytes]:
    received = b""
    while received.count(b"\n") < 2:
        received += await asyncio.get_running_loop().sock_recv(connection, 4096)
    return received.splitlines()


@LONG
def test_base_is_sent_to_the_trainer_without_blocking_the_loop(tmp_path: Path) -> None:
    """`NodeEnd` is the node's end of its link to the trainer. It copies each base into their shared memory."""
    rounds = (1, 2, 3)
    grid = Grid(ELEMENTS, 2**18)
    bases = {number: StoredVector.of(grid, np.ones(ELEMENTS, np.float32)) for number in rounds}
    current_round = 0

    async def send_bases() -> None:
        nonlocal current_round
        node_socket, trainer_socket = socket.socketpair()
        trainer_socket.setblocking(False)
        shared = make_shared_vectors(tmp_path / "shared", bases[1])
        node_end = NodeEnd(ControlSocket(node_socket, MAX_REPORT_BYTES), shared, "", lambda message: None)

        for round_number in rounds:
            current_round = round_number
            node_end.begin(make_head(bases[round_number]))
            node_end.finish()

            # The base is complete when it is announced, and the later message has not overtaken it.
            first_message, second_message = await receive_two_lines(trainer_socket)
            assert b'"Base"' in first_message
            assert b'"Finish"' in second_message
            assert shared.base(read_order(first_message).table)[-1:] == 1
            node_end._is_free.set()  # as if the trainer had handed over its update

        trainer_socket.close()
        node_end.control.close()

    with time_callbacks(asyncio.BaseEventLoop, current_round=lambda: current_round) as longest_s:
        asyncio.run(send_bases())

    assert min(longest_s[number] for number in rounds) < MAX_CALLBACK_S, dict(longest_s)
