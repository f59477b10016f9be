"""Tests hole punching in the network lab: two peers behind different NATs connect directly, or give up in time."""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from benchmarks.wan import lab, namespace
from benchmarks.wan.lab import Lab
from benchmarks.wan.topology import Host, Topology, host_outer
from swarm.identity.peer_id import PeerId
from swarm.net.nat import punch
from swarm.net.nat.punch import Punch, give_lane, open_lane
from swarm.net.tcp.lanes import Lanes
from swarm.net.transport import Stream, StreamLostError
from swarm.versioning import serialization
from tests.processes.namespace_support import refusal_expected_where_impossible
from tests.unit.net.lossy_link import lossy  # noqa: F401

_RATE_BPS = 50_000_000
OPENER = 0
ANSWERER = 1
NAMES = (PeerId("opener"), PeerId("answerer"))
LIMIT_S = 0.5
WORDS = os.urandom(1_000_000)


class Arranging:
    """A stream between two threads, as a relay would carry it."""

    def __init__(self, remote: PeerId) -> None:
        self.remote = remote
        self.loop = asyncio.get_running_loop()
        self.inbox: asyncio.Queue[bytes] = asyncio.Queue()
        self.in_use = asyncio.Lock()
        self.other: Arranging | None = None

    def find_host(self) -> str:
        return ""

    async def send(self, frame: bytes) -> None:
        assert self.other is not None
        self.other.loop.call_soon_threadsafe(self.other.inbox.put_nowait, frame)

    async def receive(self, max_bytes: int) -> bytes:
        return await self.inbox.get()

    def limit_rate(self, bytes_per_s: int | None) -> None:
        raise AssertionError("two frames need no pace")

    def close(self) -> None:
        if self.in_use.locked():
            self.in_use.release()

    async def again(self) -> "Arranging":
        await self.in_use.acquire()
        return self


Work = Callable[[Lanes, Arranging], Awaitable[None]]


def both(built: Lab, opener: Work, answerer: Work) -> None:
    """Runs each side in a thread of its own, inside its host."""
    ends: list[Arranging | None] = [None, None]
    ready = threading.Barrier(2)
    failed: list[BaseException] = []

    def side(host: int, work: Work) -> None:
        async def main() -> None:
            lanes = Lanes()
            mine = ends[host] = Arranging(NAMES[1 - host])
            ready.wait()
            mine.other = ends[1 - host]
            try:
                await work(lanes, mine)
            finally:
                await lanes.close()

        try:
            namespace.enter_path(built.namespace_of(host))
            asyncio.run(main())
        except (AssertionError, OSError, StreamLostError, TimeoutError) as error:
            failed.append(error)

    threads = [threading.Thread(target=side, args=each) for each in ((OPENER, opener), (ANSWERER, answerer))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failed:
        raise failed[0]
    assert all(ends), "a side did not begin"


@pytest.mark.parametrize("silent", [True, False])
def test_hole_punching_opens_a_lane_through_both_routers(silent: bool) -> None:
    host = Host(rate_bps=_RATE_BPS, nat=True, silent=silent)
    seen = [str(host_outer(index)) for index in (OPENER, ANSWERER)]

    async def opener(lanes: Lanes, arranging: Arranging) -> None:
        lane = await open_lane(lanes, arranging.again, seen[OPENER])
        await lane.send(WORDS)
        assert await lane.receive(100) == b"thanks"
        lane.close()
        await lane.done
        again = lanes.reuse_idle(NAMES[ANSWERER])
        assert again is not None, "the connection carries the next stream too"
        await again.send(WORDS)
        assert await again.receive(100) == b"thanks"
        again.close()
        await again.done

    async def answerer(lanes: Lanes, arranging: Stream) -> None:
        served: asyncio.Queue[PeerId] = asyncio.Queue()

        async def take(stream: Stream) -> None:
            assert await stream.receive(len(WORDS)) == WORDS
            await stream.send(b"thanks")
            await served.put(stream.remote)

        lanes.serve(take)
        await give_lane(lanes, arranging, seen[ANSWERER])
        assert [await served.get(), await served.get()] == [NAMES[OPENER]] * 2
        await asyncio.wait(lanes._tasks, timeout=1.0)

    topology = Topology(hosts=(host, host), round_trip_s=0.04)
    with refusal_expected_where_impossible(nat=True), lab.start_lab(topology) as built:
        both(built, opener, answerer)


@pytest.mark.usefixtures("lossy")
def test_lane_on_a_lossy_link_punches_parallel_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.net.tcp.lanes._MAX_DIALLED_STRIPES", 3)
    monkeypatch.setattr(punch, "PUNCH_LIMIT_S", 30.0)
    host = Host(rate_bps=_RATE_BPS, nat=True, silent=True)
    frame = WORDS[:100_000]

    async def opener(lanes: Lanes, arranging: Arranging) -> None:
        lane = await open_lane(lanes, arranging.again, str(host_outer(OPENER)))
        striped = 0
        async with asyncio.timeout(20):
            while striped < 2:
                await lane.send(frame)
                assert await lane.receive(len(frame)) == frame
                striped += len(lane._connection.stripes.open) == 3

    async def answerer(lanes: Lanes, arranging: Stream) -> None:
        async def echo(stream: Stream) -> None:
            with suppress(StreamLostError):
                while True:
                    await stream.send(bytes(await stream.receive(len(frame))))

        lanes.serve(echo)
        for _ in range(4):
            await give_lane(lanes, arranging, str(host_outer(ANSWERER)))
        await asyncio.wait(lanes._tasks, timeout=20)

    topology = Topology(hosts=(host, host), round_trip_s=0.04)
    with refusal_expected_where_impossible(nat=True), lab.start_lab(topology) as built:
        both(built, opener, answerer)


def test_hole_punching_gives_up_if_the_other_side_does_not_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(punch, "PUNCH_LIMIT_S", LIMIT_S)
    host = Host(rate_bps=_RATE_BPS, nat=True, silent=True)

    async def opener(lanes: Lanes, arranging: Arranging) -> None:
        with pytest.raises(StreamLostError, match="no direct connection"):
            await open_lane(lanes, arranging.again, str(host_outer(OPENER)))

    async def answerer(lanes: Lanes, arranging: Stream) -> None:
        await punch._receive_address(arranging)
        here = Punch(str(host_outer(ANSWERER)), 40_000, lanes.ticket_for(NAMES[OPENER], ()))
        await arranging.send(serialization.to_msgpack(here))

    with (
        refusal_expected_where_impossible(nat=True),
        lab.start_lab(Topology(hosts=(host, host), round_trip_s=0.01)) as built,
    ):
        both(built, opener, answerer)
