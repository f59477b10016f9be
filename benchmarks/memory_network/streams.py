"""An in-memory network for simulated peers, with seeded latency, limited bandwidth, kills, freezes and partitions.

`MemoryNetwork` is the whole network, on which a test injects faults. `MemoryTransport` is one peer's access to it, and
implements the same interface as the real transport. Each stream is a pair of `StreamEnd` objects, and carries messages
called *frames*. A *bulk* stream is one for large data, such as chunks of the model.
"""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import Signal
from swarm.net.transport import StreamHandler, StreamLostError
from swarm.versioning import serialization

_TICK_S = 1e-7
"""The least time between two arrivals on one stream, which keeps its frames in order."""
_GREETINGS = 2
"""The number of frames that open a stream: the hello and the request."""


@dataclass(frozen=True, kw_only=True)
class Link:
    """The latency and bandwidth of every link in a network."""

    min_latency_s: float = 0.0005
    max_latency_s: float = 0.002
    bytes_per_s: float = 200e6
    window_bytes: int = 4 * 1024 * 1024
    """How many bytes may be in flight in one direction of a stream before its sender waits."""


class _Transfer(NamedTuple):
    """A frame on its way through limited links."""

    sender: StreamEnd
    frame: bytes
    later_pipes: list[_Pipe]


class _Pipe:
    """One direction of a peer's link, which all of its bulk streams share: frames go through it one after another.

    Frames that wait for an uplink are still in their sender's process, so they stop and die with it. A real kernel
    takes only a fraction of a frame in advance (`swarm.net.tcp.pipe`), for which the frame in transit stands.
    """

    def __init__(self, bytes_per_s: float, is_paused: Callable[[], bool] = lambda: False) -> None:
        self.bytes_per_s = bytes_per_s
        self._is_paused = is_paused
        self._waiting: deque[_Transfer] = deque()
        self._is_busy = False

    def add(self, transfer: _Transfer) -> None:
        self._waiting.append(transfer)
        self.start_next()

    def start_next(self) -> None:
        """Begin to carry the first waiting frame, unless the pipe is busy or paused."""
        if self._is_busy or not self._waiting or self._is_paused():
            return
        self._is_busy = True
        transfer = self._waiting.popleft()
        asyncio.get_running_loop().call_later(len(transfer.frame) / self.bytes_per_s, self._finish, transfer)

    def _finish(self, transfer: _Transfer) -> None:
        self._is_busy = False
        transfer.sender.pass_through(transfer.frame, transfer.later_pipes)
        self.start_next()

    def drop_waiting(self) -> None:
        while self._waiting:
            self._waiting.popleft().sender.note_left_pipes()


class MemoryNetwork:
    """The simulated network: its live peers, their open streams, and the faults that currently apply.

    Frames do not delay each other, unless `limit_link` has limited the total rate of a peer's link.

    Tests can inject faults in two hooks that run before each frame is sent: first `on_send(source, target)`, and then
    `on_frame`, which also gets the frame's bytes.
    """

    def __init__(self, seed: int, link: Link | None = None) -> None:
        self.random = random.Random(seed)
        self.link = link or Link()
        self.on_send: Callable[[PeerId, PeerId], None] | None = None
        self.on_frame: Callable[[PeerId, PeerId, bytes], None] | None = None
        self.errors: list[BaseException] = []
        """The errors of tasks that served streams. A handler that raises has a bug."""
        self.releases: dict[PeerId, str] = {}
        """The release whose messages each peer can read. An unlisted peer reads only the first release."""
        self.households: dict[PeerId, int] = {}
        """Peers with the same number share one IP address."""
        self.handlers: dict[PeerId, StreamHandler] = {}
        self._ends: dict[PeerId, dict[StreamEnd, None]] = {}
        """Each live peer's open streams. They are ordered, unlike a set, so that a seed always gives the same run."""
        self._serving: dict[PeerId, dict[asyncio.Task[None], None]] = {}
        self._frozen: set[PeerId] = set()
        self._undialable: set[PeerId] = set()
        self._side_of: dict[PeerId, int] = {}
        """During a partition, the number of each peer's side. Unlisted peers form one more side."""
        self._thawed = Signal()
        self._deaths: Counter[PeerId] = Counter()
        self._slowness: dict[PeerId, float] = {}
        self.rates_bps: dict[PeerId, tuple[int, int]] = {}
        """The upload and download rate that each peer's transport reports."""
        self._uplinks: dict[PeerId, _Pipe] = {}
        self._downlinks: dict[PeerId, _Pipe] = {}
        """The two directions of each link that is limited."""
        self.limits_bps: dict[PeerId, int] = {}

    def transport(self, peer: PeerId, *, dialable: bool = True) -> MemoryTransport:
        """Bring a peer to life, and return its transport. Transports from before it was killed stay dead."""
        self._ends.setdefault(peer, {})
        if dialable:
            self._undialable.discard(peer)
        else:
            self._undialable.add(peer)
        return MemoryTransport(self, peer)

    def kill(self, peer: PeerId) -> None:
        """End the peer's process: all its streams break, and new ones are refused."""
        self._deaths[peer] += 1
        self.handlers.pop(peer, None)
        if peer in self._uplinks:
            self._uplinks[peer].drop_waiting()
        for end in list(self._ends.pop(peer, ())):
            end.close()
        for task in self._serving.pop(peer, {}):
            task.cancel()

    def freeze(self, peer: PeerId) -> None:
        """Stop the peer without closing its streams, as SIGSTOP does.

        Frames to and from it wait until `thaw`, except for those that have left it already.
        """
        self._frozen.add(peer)

    def thaw(self, peer: PeerId) -> None:
        self._frozen.discard(peer)
        self._thawed.fire()
        if peer in self._uplinks:
            self._uplinks[peer].start_next()

    def slow(self, peer: PeerId, factor: float) -> None:
        """Make frames to and from the peer take `factor` times as long. A factor of 1 restores the normal speed."""
        self._slowness[peer] = factor

    def limit_link(self, peer: PeerId, bytes_per_s: float) -> None:
        """Limit the peer's link each way, for all bulk streams together. The peer's transport measures that rate.

        Other streams ignore the limit. A test's model is so small that a request to join a round would otherwise take
        as long as a chunk.
        """
        if peer in self._uplinks:
            self._uplinks[peer].bytes_per_s = bytes_per_s
            self._downlinks[peer].bytes_per_s = bytes_per_s
        else:
            self._uplinks[peer] = _Pipe(bytes_per_s, is_paused=lambda: peer in self._frozen)
            self._downlinks[peer] = _Pipe(bytes_per_s)
        self.limits_bps[peer] = int(8 * bytes_per_s)

    def pipes_between(self, source: PeerId, target: PeerId) -> list[_Pipe]:
        """Return the limited links that a bulk frame passes through, in order."""
        pipes: list[_Pipe] = []
        if source in self._uplinks:
            pipes.append(self._uplinks[source])
        if target in self._downlinks:
            pipes.append(self._downlinks[target])
        return pipes

    def declare_rates(self, peer: PeerId, up_bps: int, down_bps: int) -> None:
        """Set the rates that the peer's transport reports. Frames go as fast as before."""
        self.rates_bps[peer] = (up_bps, down_bps)

    def partition(self, *sides: Iterable[PeerId]) -> None:
        """Let only peers on the same side reach each other, and break the open streams between sides."""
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
        """Return how often a peer has been killed."""
        return self._deaths[peer]

    def is_alive(self, peer: PeerId) -> bool:
        return peer in self._ends

    async def until_thawed(self, *peers: PeerId) -> None:
        while self._frozen and any(peer in self._frozen for peer in peers):
            await self._thawed.wait()

    def latency_s(self) -> float:
        return self.random.uniform(self.link.min_latency_s, self.link.max_latency_s)

    def travel_s(self, source: PeerId, target: PeerId, size_bytes: int) -> float:
        """Draw the time that a frame takes if no limited link is in its way."""
        slowness = max(self._slowness.get(source, 1.0), self._slowness.get(target, 1.0))
        return slowness * (self.latency_s() + size_bytes / self.link.bytes_per_s)

    async def connect(self, source: PeerId, target: PeerId, *, is_bulk: bool = False) -> StreamEnd:
        """Open a stream, start the target's handler on the far end, and return the near end.

        Raises:
            StreamLostError: The target is dead, undialable, not serving, or on the other side of a partition.
        """
        await self.until_thawed(source, target)
        await asyncio.sleep(self.travel_s(source, target, 0))
        handler = self.handlers.get(target)
        reachable = target in self._ends and source in self._ends and self.connected(source, target)
        if handler is None or not reachable or target in self._undialable:
            raise StreamLostError(f"{target} cannot be reached")

        near, far = self._pair(source, target, is_bulk)
        near.other = far
        far.other = near
        self._ends[source][near] = None
        self._ends[target][far] = None
        task = asyncio.create_task(self._serve(handler, far))
        serving = self._serving.setdefault(target, {})
        serving[task] = None
        task.add_done_callback(lambda done: self._on_handler_done(serving, done))
        return near

    def _pair(self, source: PeerId, target: PeerId, is_bulk: bool) -> tuple[StreamEnd, StreamEnd]:
        return StreamEnd(self, source, target, is_bulk, _GREETINGS), StreamEnd(self, target, source, is_bulk, 0)

    def _on_handler_done(self, serving: dict[asyncio.Task[None], None], task: asyncio.Task[None]) -> None:
        serving.pop(task, None)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self.errors.append(error)

    def forget(self, end: StreamEnd) -> None:
        self._ends.get(end.local, {}).pop(end, None)

    @staticmethod
    async def _serve(handler: StreamHandler, end: StreamEnd) -> None:
        with closing(end):
            await handler(end)


class MemoryTransport:
    """One peer's view of a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, peer: PeerId) -> None:
        self._network = network
        self._life = network.kill_count(peer)
        """The peer's kill count when this transport was made. After another kill, the transport is dead."""
        self.peer_id = peer

    async def open(self, peer: PeerId, *, is_bulk: bool = False) -> StreamEnd:
        if self._network.kill_count(self.peer_id) != self._life:
            raise StreamLostError("this process is dead")
        return await self._network.connect(self.peer_id, peer, is_bulk=is_bulk)

    async def open_bulk(self, peer: PeerId) -> StreamEnd:
        return await self.open(peer, is_bulk=True)

    def reads(self, peer: PeerId) -> str:
        return self._network.releases.get(peer, serialization.FIRST_RELEASE)

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self._network.rates_bps.get(self.peer_id, (0, 0))

    async def measure(self) -> None:
        """Pretend to measure the link until cancelled. A limited link then reports its limit as the measured rate."""
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            limit_bps = self._network.limits_bps.get(self.peer_id)
            if limit_bps is not None:
                self._network.declare_rates(self.peer_id, limit_bps, limit_bps)

    async def serve(self, handler: StreamHandler) -> None:
        self._network.handlers[self.peer_id] = handler


class StreamEnd:
    """One end of a stream. Frames already on their way arrive even if the sender closes after them."""

    def __init__(self, network: MemoryNetwork, local: PeerId, remote: PeerId, is_bulk: bool, greetings: int) -> None:
        self._network = network
        self._is_bulk = is_bulk
        self._greetings = greetings
        """How many of the next frames only open the stream. They bypass limited links."""
        self.local = local
        self.remote = remote
        self.other: StreamEnd = self
        self._inbox: deque[bytes] = deque()
        self._in_flight_bytes = 0
        self._in_pipes = 0
        """How many frames are currently passing through limited links."""
        self._last_arrival_s = 0.0
        self._closed = False
        self._changed = Signal()

    def find_host(self) -> str:
        """Return the other end's IP address as this end sees it, or "" if the test has given it none."""
        remote_household = self._network.households.get(self.remote)
        if remote_household is None:
            return ""
        if remote_household == self._network.households.get(self.local):
            return "::1"
        return f"2001:db8:{remote_household:x}::1"

    async def send(self, frame: bytes) -> None:
        network = self._network
        if network.on_send is not None:
            network.on_send(self.local, self.remote)
        if network.on_frame is not None:
            network.on_frame(self.local, self.remote, frame)

        await network.until_thawed(self.local, self.remote)
        while self._in_flight_bytes > network.link.window_bytes and not self._closed:
            await self._changed.wait()
            await network.until_thawed(self.local)  # It may have been frozen while it waited.
        if self._closed:
            raise StreamLostError(f"stream to {self.remote} is closed")

        loop = asyncio.get_running_loop()
        travel_s = network.travel_s(self.local, self.remote, len(frame))
        pipes = network.pipes_between(self.local, self.remote) if self._is_bulk else []
        if self._greetings:
            self._greetings -= 1
        elif pipes:
            self._in_flight_bytes += len(frame)
            self._in_pipes += 1
            self.pass_through(frame, pipes)
            return
        self._arrive_at(loop.time() + travel_s, frame)

    def _arrive_at(self, at_s: float, frame: bytes) -> None:
        # A frame with a short latency must not overtake the one before.
        self._last_arrival_s = max(self._last_arrival_s + _TICK_S, at_s)
        self._in_flight_bytes += len(frame)
        asyncio.get_running_loop().call_at(self._last_arrival_s, self._arrive, frame)

    def pass_through(self, frame: bytes, pipes: list[_Pipe]) -> None:
        """Send a frame through the remaining limited links, one after the other, and then deliver it."""
        if pipes:
            pipes[0].add(_Transfer(self, frame, pipes[1:]))
            return
        self._arrive(frame)
        self.note_left_pipes()

    def note_left_pipes(self) -> None:
        """Note that a frame has arrived or was dropped. The last one of a closed stream closes the other end."""
        self._in_pipes -= 1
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
        """Do nothing, because the network sets the rates of links."""

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._network.forget(self)
        self._changed.fire()
        if self._in_pipes:
            return  # `note_left_pipes` closes the other end after the last frame
        # The other end closes after the frames that are still on their way.
        loop = asyncio.get_running_loop()
        loop.call_at(max(self._last_arrival_s, loop.time()) + self._network.link.min_latency_s, self.other.close)
