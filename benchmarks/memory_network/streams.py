"""Streams between peers of one process, with seeded latency, bandwidth, kills, freezes and partitions."""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import Signal
from swarm.net.transport import StreamHandler, StreamLostError
from swarm.versioning import serialization

_TICK_S = 1e-7
_GREETINGS = 2
"""Frames that open a stream: hello and request."""


@dataclass(frozen=True, kw_only=True)
class Link:
    """Properties of every link."""

    min_latency_s: float = 0.0005
    max_latency_s: float = 0.002
    bytes_per_s: float = 200e6
    window_bytes: int = 4 * 1024 * 1024
    """Bytes in flight in one direction of one stream before its sender waits."""


class _Pipe:
    """One direction of a peer's link, which all of its bulk streams share: frames go through it one after another."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = 0.0

    def through_s(self, now_s: float, size_bytes: int) -> float:
        """The time at which a frame that arrives now has gone through."""
        self._free_s = max(self._free_s, now_s) + size_bytes / self._bytes_per_s
        return self._free_s


class MemoryNetwork:
    """All links, and the peers that are alive.

    A link carries frames side by side, unless `limit_link` limits its total rate.

    `on_send(source, target)` runs before each frame, then `on_frame` with the frame's bytes: tests inject faults there.
    """

    def __init__(self, seed: int, link: Link | None = None) -> None:
        self.random = random.Random(seed)
        self.link = link or Link()
        self.on_send: Callable[[PeerId, PeerId], None] | None = None
        self.on_frame: Callable[[PeerId, PeerId, bytes], None] | None = None
        self.errors: list[BaseException] = []
        """Errors of tasks that served streams. A handler that raises is a bug."""
        self.releases: dict[PeerId, str] = {}
        """Releases that peers read; the first one if not listed."""
        self.households: dict[PeerId, int] = {}
        """Peers with the same number have one IP address."""
        self.handlers: dict[PeerId, StreamHandler] = {}
        self._ends: dict[PeerId, dict[StreamEnd, None]] = {}
        """Open streams in order of opening, so that a seed means the same run every time."""
        self._serving: dict[PeerId, dict[asyncio.Task[None], None]] = {}
        self._frozen: set[PeerId] = set()
        self._undialable: set[PeerId] = set()
        self._side_of: dict[PeerId, int] = {}
        self._thawed = Signal()
        self._deaths: Counter[PeerId] = Counter()
        self._slowness: dict[PeerId, float] = {}
        self.rates_bps: dict[PeerId, tuple[int, int]] = {}
        self._pipes: dict[PeerId, tuple[_Pipe, _Pipe]] = {}
        """Up and down, for peers whose links have a limit."""
        self.limits_bps: dict[PeerId, int] = {}
        """The limits of these links in bits per second."""

    def transport(self, peer: PeerId, *, dialable: bool = True) -> "MemoryTransport":
        """A fresh transport for `peer`, which is alive from now on; transports from before its death stay dead."""
        self._ends.setdefault(peer, {})
        (self._undialable.discard if dialable else self._undialable.add)(peer)
        return MemoryTransport(self, peer)

    def kill(self, peer: PeerId) -> None:
        """Ends the peer's process: all its streams break, and new ones are refused."""
        self._deaths[peer] += 1
        self.handlers.pop(peer, None)
        for end in list(self._ends.pop(peer, ())):
            end.close()
        for task in self._serving.pop(peer, {}):
            task.cancel()

    def freeze(self, peer: PeerId) -> None:
        """Stops the peer without closing its streams (SIGSTOP): frames to and from it wait."""
        self._frozen.add(peer)

    def thaw(self, peer: PeerId) -> None:
        self._frozen.discard(peer)
        self._thawed.fire()

    def slow(self, peer: PeerId, factor: float) -> None:
        """Frames to and from the peer take `factor` times as long from now on; 1 is as fast as the link."""
        self._slowness[peer] = factor

    def limit_link(self, peer: PeerId, bytes_per_s: float) -> None:
        """Limits the peer's link each way, for all bulk streams together. The peer's transport measures that rate.

        Other streams ignore the limit: in tests with a small model, joins would take as long as chunks.
        """
        self._pipes[peer] = _Pipe(bytes_per_s), _Pipe(bytes_per_s)
        self.limits_bps[peer] = int(8 * bytes_per_s)

    def pipes_between(self, source: PeerId, target: PeerId) -> list[_Pipe]:
        """The limited links that a bulk frame goes through."""
        up, down = self._pipes.get(source), self._pipes.get(target)
        return [*([] if up is None else [up[0]]), *([] if down is None else [down[1]])]

    def declare_rates(self, peer: PeerId, up_bps: int, down_bps: int) -> None:
        """Sets the rates that the peer's transport reports. Frames go as fast as before."""
        self.rates_bps[peer] = (up_bps, down_bps)

    def partition(self, *sides: Iterable[PeerId]) -> None:
        """Only peers of one side reach each other; existing streams between sides break."""
        self._side_of = {peer: number for number, side in enumerate(sides) for peer in side}
        for ends in list(self._ends.values()):
            for end in list(ends):
                if not self.connected(end.local, end.remote):
                    end.close()

    def heal(self) -> None:
        self._side_of = {}

    def connected(self, a: PeerId, b: PeerId) -> bool:
        return self._side_of.get(a) == self._side_of.get(b)

    def kill_count(self, peer: PeerId) -> int:
        """How often a peer has been killed."""
        return self._deaths[peer]

    def is_alive(self, peer: PeerId) -> bool:
        return peer in self._ends

    async def until_thawed(self, *peers: PeerId) -> None:
        while self._frozen and any(peer in self._frozen for peer in peers):
            await self._thawed.wait()

    def latency_s(self) -> float:
        return self.random.uniform(self.link.min_latency_s, self.link.max_latency_s)

    def travel_s(self, source: PeerId, target: PeerId, size_bytes: int) -> float:
        slowness = max(self._slowness.get(source, 1.0), self._slowness.get(target, 1.0))
        return slowness * (self.latency_s() + size_bytes / self.link.bytes_per_s)

    async def connect(self, source: PeerId, target: PeerId, *, is_bulk: bool = False) -> "StreamEnd":
        await self.until_thawed(source, target)
        await asyncio.sleep(self.travel_s(source, target, 0))
        handler = self.handlers.get(target)
        reachable = target in self._ends and source in self._ends and self.connected(source, target)
        if handler is None or not reachable or target in self._undialable:
            raise StreamLostError(f"{target} cannot be reached")
        near, far = self._pair(source, target, is_bulk)
        near.other, far.other = far, near
        self._ends[source][near] = None
        self._ends[target][far] = None
        task = asyncio.create_task(self._serve(handler, far))
        serving = self._serving.setdefault(target, {})
        serving[task] = None
        task.add_done_callback(lambda done: self._served(serving, done))
        return near

    def _pair(self, source: PeerId, target: PeerId, is_bulk: bool) -> "tuple[StreamEnd, StreamEnd]":
        return StreamEnd(self, source, target, is_bulk, _GREETINGS), StreamEnd(self, target, source, is_bulk, 0)

    def _served(self, serving: dict[asyncio.Task[None], None], task: asyncio.Task[None]) -> None:
        serving.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.errors.append(error)

    def forget(self, end: "StreamEnd") -> None:
        self._ends.get(end.local, {}).pop(end, None)

    @staticmethod
    async def _serve(handler: StreamHandler, end: "StreamEnd") -> None:
        with closing(end):
            await handler(end)


class MemoryTransport:
    """One peer's view of a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, peer: PeerId) -> None:
        self._network = network
        self._life = network.kill_count(peer)
        self.peer_id = peer

    async def open(self, peer: PeerId, *, is_bulk: bool = False) -> "StreamEnd":
        if self._network.kill_count(self.peer_id) != self._life:
            raise StreamLostError("this process is dead")
        return await self._network.connect(self.peer_id, peer, is_bulk=is_bulk)

    async def open_bulk(self, peer: PeerId) -> "StreamEnd":
        return await self.open(peer, is_bulk=True)

    def reads(self, peer: PeerId) -> str:
        return self._network.releases.get(peer, serialization.FIRST_RELEASE)

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._network.rates_bps.get(self.peer_id, (0, 0))

    async def measure(self) -> None:
        """Waits until cancelled. The test sets the rates."""
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            if (limit_bps := self._network.limits_bps.get(self.peer_id)) is not None:
                self._network.declare_rates(self.peer_id, limit_bps, limit_bps)

    async def serve(self, handler: StreamHandler) -> None:
        self._network.handlers[self.peer_id] = handler


class StreamEnd:
    """One end of a stream. Frames already on their way arrive even if the sender closes after them."""

    def __init__(self, network: MemoryNetwork, local: PeerId, remote: PeerId, is_bulk: bool, greetings: int) -> None:
        self._network = network
        self._is_bulk = is_bulk
        self._greetings = greetings
        """Frames still to come that only open the stream. Links with a limit take no time for them."""
        self.local = local
        self.remote = remote
        self.other: StreamEnd = self
        self._inbox: deque[bytes] = deque()
        self._in_flight_bytes = 0
        self._in_pipes = 0
        """Frames that are on their way through links with a limit."""
        self._last_arrival_s = 0.0
        self._closed = False
        self._changed = Signal()

    def find_host(self) -> str:
        """The other end's IP address, as this one sees it."""
        if (there := self._network.households.get(self.remote)) is None:
            return ""
        return "::1" if there == self._network.households.get(self.local) else f"2001:db8:{there:x}::1"

    async def send(self, frame: bytes) -> None:
        network = self._network
        if network.on_send is not None:
            network.on_send(self.local, self.remote)
        if network.on_frame is not None:
            network.on_frame(self.local, self.remote, frame)
        await network.until_thawed(self.local, self.remote)
        while self._in_flight_bytes > network.link.window_bytes and not self._closed:
            await self._changed.wait()
        if self._closed:
            raise StreamLostError(f"stream to {self.remote} is closed")
        loop = asyncio.get_running_loop()
        took_s = network.travel_s(self.local, self.remote, len(frame))
        pipes = network.pipes_between(self.local, self.remote) if self._is_bulk else []
        if self._greetings:
            self._greetings -= 1
        elif pipes:
            self._in_flight_bytes += len(frame)
            self._in_pipes += 1
            self._pass(frame, pipes)
            return
        self._arrive_at(loop.time() + took_s, frame)

    def _arrive_at(self, at_s: float, frame: bytes) -> None:
        # A frame with a short latency must not overtake the one before.
        self._last_arrival_s = max(self._last_arrival_s + _TICK_S, at_s)
        self._in_flight_bytes += len(frame)
        asyncio.get_running_loop().call_at(self._last_arrival_s, self._arrive, frame)

    def _pass(self, frame: bytes, pipes: list[_Pipe]) -> None:
        """Sends a frame through the limited links, one after the other."""
        loop = asyncio.get_running_loop()
        if pipes:
            loop.call_at(pipes[0].through_s(loop.time(), len(frame)), self._pass, frame, pipes[1:])
            return
        self._in_pipes -= 1
        self._arrive(frame)
        if self._closed and not self._in_pipes:
            self.other.close()

    def _arrive(self, frame: bytes) -> None:
        if not self.other._closed:
            self.other._inbox.append(frame)
            self.other._changed.fire()

    async def receive(self, max_bytes: int) -> bytes:
        while True:
            await self._network.until_thawed(self.local)
            if self._inbox:
                frame = self._inbox.popleft()
                self.other._in_flight_bytes -= len(frame)
                self.other._changed.fire()
                if len(frame) > max_bytes:
                    raise ProtocolError(f"a frame of {len(frame)} bytes where at most {max_bytes} are allowed")
                return frame
            if self._closed:
                raise StreamLostError(f"stream from {self.remote} is closed")
            await self._changed.wait()

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Does nothing, because the network sets the rates of links."""

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._network.forget(self)
        self._changed.fire()
        if self._in_pipes:
            return
        # The other end closes after the frames that are still on their way.
        loop = asyncio.get_running_loop()
        loop.call_at(max(self._last_arrival_s, loop.time()) + self._network.link.min_latency_s, self.other.close)
