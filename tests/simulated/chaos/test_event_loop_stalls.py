"""Tests that no event loop callback processes a whole vector at once, which would make the peer seem dead."""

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

import msgspec
import numpy as np

from benchmarks.engines.volatile_store import VolatileStore
from benchmarks.memory_network import Link, VirtualTimeLoop, run_virtual
from benchmarks.shared_work import memoised
from swarm.charter.manifest import RateDecay, Reduce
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
from tests.long import LONG
from tests.simulation import REGIONS, FakeTrainer, Simulation, make_charter

ROUNDS = 10
ELEMENTS = 64 * 2**20
"""Large enough that the limit is well above one slice of a long pass, whose duration is the same at any size."""
CHUNK_ELEMENTS = 131_072
LIMIT_S = 0.05 * ELEMENTS / (256 * 2**20)
"""50 ms for a vector of a gigabyte, in proportion."""


class Volatile(VolatileStore):
    """Keeps vectors by reference, since a disk works on them in threads."""

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        """Leaves the parts to others that need their memory."""


class IdleTrainer(FakeTrainer):
    """Hands over the same memory every time, which costs nothing."""

    _update_N = np.zeros(0, np.float32)

    def make_update(self, head: Head) -> Update:
        if not self._update_N.size:
            self._update_N = np.full(head.base_N.size, 0.01, np.float32)
        return Update(self._update_N, 1000)


@contextmanager
def longest(kind: type[asyncio.BaseEventLoop], of: Generator[object]) -> Generator[dict[object, float]]:
    """Processor seconds of the longest callback, by the value that `of` has when the callback ends."""
    call_soon = kind.call_soon
    found: dict[object, float] = defaultdict(float)

    def timed(callback: Callable[..., object], *args: object) -> None:
        began_s = thread_cpu_s()
        callback(*args)
        now = next(of)
        found[now] = max(found[now], thread_cpu_s() - began_s)

    gc.freeze()
    with patch.object(kind, "call_soon", lambda loop, *args, **more: call_soon(loop, timed, *args, **more)):
        yield found


def beside_the_loop(loop: VirtualTimeLoop, job: Job[object]) -> None:
    """Does a worker thread's job in a timer, which `longest` does not count."""
    loop.call_later(0, lambda: loop.call_soon(job.run()))


@LONG
@patch.object(VirtualTimeLoop, "do_job", beside_the_loop)
def test_no_callback_of_a_round_grows_with_the_vector() -> None:
    """A long callback in one round only may be the machine's. A pass over a vector is in every round."""
    charter = make_charter(2, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, regions=REGIONS[:1])
    charter = msgspec.structs.replace(charter, reduce=Reduce(chunk_elements=CHUNK_ELEMENTS))
    sim = Simulation(charter, rounds=ROUNDS, link=Link(window_bytes=CHUNK_ELEMENTS))

    def rounds() -> Generator[int]:
        while True:
            yield sim.committed(0)

    async def main() -> None:
        for number in range(2):
            sim._machine(number).disk.files = Volatile()  # pyright: ignore[reportAttributeAccessIssue]
            await sim.start(number)
        for number in range(2, ROUNDS):
            await sim.until_round(number + 1)
            if 0 < found[number] < LIMIT_S:
                return
        raise AssertionError(dict(found))

    with memoised(), patch("tests.simulation.FakeTrainer", IdleTrainer), longest(VirtualTimeLoop, rounds()) as found:
        run_virtual(main())


@LONG
def test_base_is_sent_to_the_trainer_without_blocking_the_loop(tmp_path: Path) -> None:
    """This holds for every base, and later messages stay behind it."""
    rules = SimpleNamespace(charter=SimpleNamespace(lr_decay=RateDecay()), lr_decay=RateDecay(), epoch=0)
    rules.scoring_round = 0
    bases = [StoredVector.of(Grid(ELEMENTS, 2**18), np.ones(ELEMENTS, np.float32)) for _ in range(3)]

    def times() -> Generator[int]:
        while True:
            yield time

    async def main() -> None:
        nonlocal time
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        with (tmp_path / "shared").open("w+b") as file:
            shared = SharedVectors.lay_out(file.fileno(), Fragments(Grid(ELEMENTS, 2**18)))
        for warm in [StoredVector.of(shared.grid, bases[0], shared.bases) for _ in range(2)]:
            warm.release()  # its pages are there
        end = NodeEnd(ControlSocket(ours, MAX_REPORT_BYTES), shared, "", lambda message: None)
        for time, base_N in enumerate(bases, 1):  # noqa: B007 - `times` reads it
            end.begin(
                cast(
                    Head,
                    SimpleNamespace(step=None, round=1, record_digest=b"", base_N=base_N, rules=rules),
                )
            )
            end.finish()
            received = b""
            while received.count(b"\n") < 2:
                received += await asyncio.get_running_loop().sock_recv(theirs, 4096)
            assert shared.base(read_order(received.splitlines()[0]).table)[-1:] == 1
            assert received.index(b'"Base"') < received.index(b'"Finish"')
            end._is_free.set()
        theirs.close()
        end.control.close()

    time = 0
    with longest(asyncio.BaseEventLoop, times()) as found:
        asyncio.run(main())
    assert min(found[1], found[2], found[3]) < LIMIT_S, dict(found)
