"""Tests hole punching in the network lab: two peers behind different NATs connect directly, or give up in time.

The opener and the answerer exchange their public addresses over a relayed stream, and then dial each other at once.
The result is a lane, which is a stream on a direct TCP connection. On a lossy link, a lane spreads its data over
several parallel connections, called stripes. A silent router drops unexpected packets instead of refusing them.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from benchmarks.wan import lab, namespace
from benchmarks.wan.topology import Host, Topology, host_outer
from swarm.identity.peer_id import PeerId
from swarm.net.nat import punch
from swarm.net.nat.punch import Punch, give_lane, open_lane
from swarm.net.tcp.lanes import Lanes
from swarm.net.transport import Stream, StreamLostError
from swarm.versioning import serialization
from tests.needs import NEEDS_EMULATED_NAT
from tests.processes.commands import LIMIT_S
from tests.unit.net.lossy_link import lossy  # noqa: F401

pytestmark = NEEDS_EMULATED_NAT

# The two hosts, by their index in the lab.
OPENER = 0
ANSWERER = 1
PEER_IDS = {OPENER: PeerId("opener"), ANSWERER: PeerId("answerer")}
PUBLIC_IPS = {host: str(host_outer(host)) for host in (OPENER, ANSWERER)}
PAYLOAD = os.urandom(1_000_000)


class RelayedStream:
    """One end of a stream between two threads, which stands in for a stream through a relay."""

    def __init__(self, remote: PeerId) -> None:
        self.remote = remote
        self.loop = asyncio.get_running_loop()
        self.inbox: asyncio.Queue[bytes] = asyncio.Queue()
        self.in_use = asyncio.Lock()
        self.other_end: RelayedStream | None = None

    def find_host(self) -> str:
        return ""

    async def send(self, frame: bytes) -> None:
        assert self.other_end is not None
        self.other_end.loop.call_soon_threadsafe(self.other_end.inbox.put_nowait, frame)

    async def receive(self, max_bytes: int) -> bytes:
        return await self.inbox.get()

    def limit_rate(self, bytes_per_s: int | None) -> None:
        raise AssertionError("exchanging two addresses needs no rate limit")

    def close(self) -> None:
        if self.in_use.locked():
            self.in_use.release()

    async def open(self) -> RelayedStream:
        """Return this stream as if it were a new one, as soon as its previous user has closed it."""
        await self.in_use.acquire()
        return self


Side = Callable[[Lanes, RelayedStream], Awaitable[None]]


def run_behind_two_nats(opener: Side, answerer: Side, *, silent: bool = True, round_trip_s: float = 0.04) -> None:
    """Build two hosts behind NATs, and run each side in its own thread inside its host. Raise the first failure."""
    stream_ends: dict[int, RelayedStream] = {}
    both_ends_exist = threading.Barrier(2)
    opener_has_ended = threading.Event()
    errors: list[BaseException] = []

    async def run_side(host: int, side: Side) -> None:
        other_host = ANSWERER if host == OPENER else OPENER
        lanes = Lanes()
        stream_ends[host] = RelayedStream(PEER_IDS[other_host])
        both_ends_exist.wait()
        stream_ends[host].other_end = stream_ends[other_host]
        try:
            await side(lanes, stream_ends[host])
            if host == ANSWERER:  # its lanes must keep serving until the opener has its last answer
                assert await asyncio.to_thread(opener_has_ended.wait, LIMIT_S)
        finally:
            if host == OPENER:
                opener_has_ended.set()
            await lanes.close()

    def run_in_host(network: lab.Lab, host: int, side: Side) -> None:
        try:
            namespace.enter_path(network.namespace_of(host))
            asyncio.run(run_side(host, side))
        except (AssertionError, OSError, StreamLostError, TimeoutError) as error:
            errors.append(error)

    host_behind_nat = Host(rate_bps=50_000_000, nat=True, silent=silent)
    topology = Topology(hosts=(host_behind_nat, host_behind_nat), round_trip_s=round_trip_s)
    with lab.start_lab(topology) as network:
        threads = [
            threading.Thread(target=run_in_host, args=(network, OPENER, opener)),
            threading.Thread(target=run_in_host, args=(network, ANSWERER, answerer)),
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if errors:
            raise errors[0]
        assert len(stream_ends) == 2, "a side did not begin"


@pytest.fixture(autouse=True)
def patient_punching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow for a busy machine, where a thread may miss the usual few seconds."""
    monkeypatch.setattr(punch, "PUNCH_LIMIT_S", 30.0)


@pytest.mark.parametrize("silent", [True, False], ids=["silent routers", "refusing routers"])
def test_hole_punching_opens_a_lane_through_both_routers(silent: bool) -> None:
    async def opener(lanes: Lanes, relayed: RelayedStream) -> None:
        lane = await open_lane(lanes, relayed.open, PUBLIC_IPS[OPENER])
        await lane.send(PAYLOAD)
        assert await lane.receive(max_bytes=100) == b"thanks"
        lane.close()
        await lane.done

        second_lane = lanes.reuse_idle(PEER_IDS[ANSWERER])
        assert second_lane is not None, "the same connection must carry the next stream too"
        await second_lane.send(PAYLOAD)
        assert await second_lane.receive(max_bytes=100) == b"thanks"
        second_lane.close()
        await second_lane.done

    async def answerer(lanes: Lanes, relayed: Stream) -> None:
        senders: asyncio.Queue[PeerId] = asyncio.Queue()

        async def acknowledge(stream: Stream) -> None:
            assert await stream.receive(len(PAYLOAD)) == PAYLOAD
            await stream.send(b"thanks")
            await senders.put(stream.remote)

        lanes.serve(acknowledge)
        await give_lane(lanes, relayed, PUBLIC_IPS[ANSWERER])
        assert await senders.get() == PEER_IDS[OPENER]
        assert await senders.get() == PEER_IDS[OPENER]

    run_behind_two_nats(opener, answerer, silent=silent)


@pytest.mark.usefixtures("lossy")
def test_lane_on_a_lossy_link_punches_parallel_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    stripes = 3
    monkeypatch.setattr("swarm.net.tcp.lanes._MAX_DIALLED_STRIPES", stripes)
    frame = PAYLOAD[:100_000]

    async def opener(lanes: Lanes, relayed: RelayedStream) -> None:
        lane = await open_lane(lanes, relayed.open, PUBLIC_IPS[OPENER])
        echoes_with_all_stripes = 0
        async with asyncio.timeout(LIMIT_S):
            while echoes_with_all_stripes < 2:
                await lane.send(frame)
                assert await lane.receive(len(frame)) == frame
                if len(lane._connection.stripes.open) == stripes:
                    echoes_with_all_stripes += 1

    async def answerer(lanes: Lanes, relayed: Stream) -> None:
        async def echo(stream: Stream) -> None:
            with suppress(StreamLostError):
                while True:
                    await stream.send(bytes(await stream.receive(len(frame))))

        lanes.serve(echo)
        for _ in range(1 + stripes):  # the lane's own connection and each stripe need a hole of their own
            await give_lane(lanes, relayed, PUBLIC_IPS[ANSWERER])

    run_behind_two_nats(opener, answerer)


def test_hole_punching_gives_up_if_the_other_side_does_not_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(punch, "PUNCH_LIMIT_S", 0.5)

    async def opener(lanes: Lanes, relayed: RelayedStream) -> None:
        with pytest.raises(StreamLostError, match="no direct connection"):
            await open_lane(lanes, relayed.open, PUBLIC_IPS[OPENER])

    async def answerer_that_never_dials(lanes: Lanes, relayed: Stream) -> None:
        await punch._receive_address(relayed)
        unused_port = 40_000
        own_address = Punch(PUBLIC_IPS[ANSWERER], unused_port, lanes.ticket_for(PEER_IDS[OPENER], ()))
        await relayed.send(serialization.to_msgpack(own_address))

    run_behind_two_nats(opener, answerer_that_never_dials, round_trip_s=0.01)
