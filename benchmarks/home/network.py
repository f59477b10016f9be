"""The in-memory network with home links: every frame takes time at its real size, on each link of its way.

Peers behind NAT keep connections to dialable ones, so those reach them. Two peers behind NAT talk through a relay; bulk
streams go directly if both routers allow hole punching. A machine without power closes nothing, and only falls silent.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Mapping, Sequence

from benchmarks.home.links import DHT, REDUCED, RELAYED, TEXT, Direction, HostLink, congestion_limit_bps
from benchmarks.home.scale import Scale
from benchmarks.memory_network import Link, MemoryDHT, MemoryNetwork, MemoryTransport, StreamEnd
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import WHOLE_ENTRIES
from swarm.net.tasks import all_of
from swarm.net.transport import AnnouncementSample, StreamLostError
from swarm.reduce.plan import MAX_RATE_BPS

_LATENCY = Link(min_latency_s=0.01, max_latency_s=0.05)
FRAMING_BYTES = 150
"""For each frame: its encryption, its last packet's headers, and its line in a receipt."""
_CIRCUIT_FRAMES = 3
"""For each of the three machines of a relayed stream: its opening and its handshake."""
_SHORT_BYTES = 4096
_BUFFER_BYTES = 256 * 1024
_DIAL_LIMIT_S = 15.0
_KEEPALIVE_S = 60.0
"""Assumed time after which a connection to a silent machine breaks."""
_FOUND_AGAIN_S = 60.0
"""For so long others dial a machine at its old address."""
_LOSSY_LATENCY_S = 0.045
"""A lossy link adds this each way, which makes a usual round trip 150 ms."""
_COPIES = 20
_ADDRESS_BYTES = 300
"""Addresses or relays in a real announcement."""
_NAME_BYTES = 62
"""A peer's id in a question, or a neighbour in an answer."""


class HomeNetwork(MemoryNetwork):
    """The links of all machines, and the DHT."""

    def __init__(self, seed: int, scale: Scale, links: Mapping[PeerId, HostLink]) -> None:
        super().__init__(seed, _LATENCY)
        self.scale = scale
        self.links = links
        self.dht = MemoryDHT()
        self._dialable = [peer for peer, link in links.items() if link.host.is_dialable]
        self.addresses: dict[PeerId, set[PeerId]] = {}
        """For peers that read only a part of the DHT, the peers that they have found there. They reach no others."""
        self._alive: list[PeerId] | None = None
        self._found_again_s: dict[PeerId, float] = {}
        self.households = {peer: link.host.household for peer, link in links.items() if link.host.household}
        self._shared = {household: HostLink(links[peer].host) for peer, household in self.households.items()}

    def plug_in(self, peer: PeerId) -> "HomeTransport":
        """The transport of a new process, which has measured nothing."""
        self._ends[peer], self._alive = {}, None
        self.links[peer].peaks_bps.clear()
        return HomeTransport(self, peer)

    def unplug(self, peer: PeerId, *, is_silent: bool) -> None:
        """Ends a machine's process, and the streams that it relays."""
        for end in [end for ends in self._ends.values() for end in ends]:
            if isinstance(end, HomeEnd) and (peer == end.relay or (is_silent and peer in (end.local, end.remote))):
                end.cut(_KEEPALIVE_S if is_silent else self.latency_s())
        self.kill(peer)
        self._alive = None

    def change_address(self, peer: PeerId) -> None:
        """The machine's streams fall silent. It can dial at once, but others need a while to find it."""
        self._found_again_s[peer] = monotonic_s() + _FOUND_AGAIN_S
        for end in [end for ends in self._ends.values() for end in ends]:
            if isinstance(end, HomeEnd) and peer in (end.local, end.remote, end.relay):
                end.cut(_KEEPALIVE_S)

    def path(self, source: PeerId, target: PeerId, *, is_lane: bool) -> tuple[list[Direction], float]:
        """All that limits one direction of a new connection, and its latency."""
        near, far = self.links[source], self.links[target]
        way, latency_s = [near.up, far.down], self.latency_s()
        if near.host.household:
            way.append(self._shared[near.host.household].up)
        if far.host.household:
            way.append(self._shared[far.host.household].down)
        if losses := [
            host.loss for host in (near.host, far.host) if host.loss and monotonic_s() >= host.trouble_from_s
        ]:
            latency_s += len(losses) * _LOSSY_LATENCY_S
            way.append(Direction(congestion_limit_bps(sum(losses), 2 * latency_s, is_lane=is_lane)))
        return way, latency_s

    async def fetch_text(self, peer: PeerId, size_bytes: int) -> None:
        """Takes the time and the bandwidth of a download from a server. Waits while all servers are off."""
        while True:
            if servers := [each for each in self.dialable() if self.links[each].host.kind == "server"]:
                way, _ = self.path(server := self.random.choice(servers), peer, is_lane=True)
                await all_of(*(direction.carry(size_bytes) for direction in way))
                self.links[server].sent_bytes[TEXT] += size_bytes
                self.links[peer].received_bytes += size_bytes
                if self.is_alive(server):
                    return
            await asyncio.sleep(_DIAL_LIMIT_S)

    def dialable(self) -> list[PeerId]:
        if self._alive is None:
            self._alive = [peer for peer in self._dialable if self.is_alive(peer)]
        return self._alive

    def is_moving(self, peer: PeerId, other: PeerId) -> bool:
        """Whether a long frame is on its way between two peers."""
        ends = (end for end in self._ends.get(peer, ()) if end.remote == other)
        return any(isinstance(each, HomeEnd) and each.is_moving for end in ends for each in (end, end.other))

    async def connect(self, source: PeerId, target: PeerId, *, is_bulk: bool = False) -> StreamEnd:
        if not self.is_alive(target) and self.links[target].host.is_dialable:
            await asyncio.sleep(_DIAL_LIMIT_S)  # a machine that is off refuses nothing
        if monotonic_s() < self._found_again_s.get(target, 0.0):
            await asyncio.sleep(_DIAL_LIMIT_S)
            raise StreamLostError(f"{target} does not answer at its old address")
        found = self.addresses.get(source)
        if found is not None and target not in found and target != self._dialable[0]:  # the invite names that one
            raise StreamLostError(f"{target} has no known address")
        return await super().connect(source, target, is_bulk=is_bulk)

    def _pair(self, source: PeerId, target: PeerId, is_bulk: bool) -> tuple[StreamEnd, StreamEnd]:
        near, far, relay = self.links[source].host, self.links[target].host, None
        if not (near.is_dialable or far.is_dialable):
            if not (relays := self.dialable()):
                raise StreamLostError(f"{target} has no relay")
            if not (is_bulk and near.keeps_ports and far.keeps_ports):
                relay = self.random.choice(relays)
                for peer in (source, relay, target):
                    self.links[peer].frames += _CIRCUIT_FRAMES
        return HomeEnd(self, source, target, relay, is_bulk), HomeEnd(self, target, source, relay, is_bulk)


class HomeTransport(MemoryTransport):
    """Reports the rates that its rounds have measured."""

    _network: HomeNetwork

    @property
    def rates_bps(self) -> tuple[int, int]:
        peaks_bps = self._network.links[self.peer_id].peaks_bps or [(0.0, 0.0)]
        up, down = (self._network.scale.shrunk(min(MAX_RATE_BPS, max(way))) for way in zip(*peaks_bps, strict=True))
        return up, down

    async def measure(self) -> None:
        await self._network.links[self.peer_id].measure()


class HomeEnd(StreamEnd):
    """Sends one frame at a time, through all links of its way at once. The slowest of them sets the pace."""

    def __init__(
        self, network: HomeNetwork, local: PeerId, remote: PeerId, relay: PeerId | None, is_bulk: bool
    ) -> None:
        super().__init__(network, local, remote, False, 0)
        self.relay = relay
        self._scale = network.scale
        self._link, self._far = network.links[local], network.links[remote]
        self._via = None if relay is None else network.links[relay]
        self._way, self._latency_s = network.path(local, relay or remote, is_lane=is_bulk and not relay)
        if relay is not None:
            onward, latency_s = network.path(relay, remote, is_lane=False)
            self._way += onward
            self._latency_s += latency_s
        self._processors = [link.processor for link in (self._link, self._far) if link.processor]
        self._queue = deque[tuple[bytes, float]]()
        self._queued_bytes = self._began_s = 0.0
        self._links_left = 0
        self._is_cut = False

    @property
    def is_moving(self) -> bool:
        return bool(self._queue) and not self._is_cut

    async def send(self, frame: bytes) -> None:
        if self._closed:
            raise StreamLostError(f"stream to {self.remote} is closed")
        kind = kind_of(frame)
        size_bytes, frames = self._scale.of_frame(kind, len(frame))
        size_bytes += frames * FRAMING_BYTES
        self._link.frames += frames
        self._link.sent_bytes[kind] += size_bytes
        self._far.received_frames[kind] += frames
        self._far.received_bytes += size_bytes
        if self._via is not None:
            self._via.frames += frames
            self._via.received_bytes += size_bytes
            self._via.sent_bytes[RELAYED] += size_bytes
        self._queue.append((frame, size_bytes))
        self._queued_bytes += size_bytes
        if len(self._queue) == 1 and not self._is_cut:
            self._send_next()
        try:
            while self._queued_bytes > _BUFFER_BYTES and not self._closed:
                await self._changed.wait()
        except asyncio.CancelledError:
            self._drop_queue()
            self.close()
            raise

    def _send_next(self) -> None:
        now_s = monotonic_s()
        while self._queue:
            frame, size_bytes = self._queue[0]
            if size_bytes > _SHORT_BYTES:
                way = self._way + self._processors if kind_of(frame) in REDUCED else self._way
                self._links_left, self._began_s = len(way), now_s
                for direction in way:
                    direction.begin(size_bytes, self._link_done)
                return
            self._deliver(max([direction.short(now_s, size_bytes) for direction in self._way]))
        if self._closed:
            self._tell_closed()

    def _link_done(self) -> None:
        self._links_left -= 1
        if self._links_left:
            return
        now_s = monotonic_s()
        for direction in self._way:
            if direction.carried is not None:
                direction.carried.append((self._began_s, now_s, self._queue[0][1]))
        self._deliver(now_s)
        self._changed.fire()
        self._send_next()

    def _deliver(self, through_s: float) -> None:
        frame, size_bytes = self._queue.popleft()
        self._queued_bytes -= size_bytes
        self._arrive_at(through_s + self._latency_s, frame)

    def _drop_queue(self) -> None:
        if not self._queue:
            return
        for direction in self._way + self._processors:
            direction.drop(self._link_done)
        self._queue.clear()
        self._queued_bytes = 0.0
        self._changed.fire()
        if self._closed:
            self._tell_closed()

    def cut(self, after_s: float) -> None:
        """Lets nothing through from now on, and breaks the stream after a while."""
        self._is_cut = True
        self._drop_queue()
        asyncio.get_running_loop().call_later(after_s, self.close)

    def close(self) -> None:
        if self._closed:
            return
        if self.other._closed or self._is_cut or not self._network.is_alive(self.local):
            self._drop_queue()
        self._closed = True
        self._network.forget(self)
        self._changed.fire()
        if isinstance(self.other, HomeEnd) and self.other._closed:
            self.other._drop_queue()
        elif not self._queue:
            self._tell_closed()

    def _tell_closed(self) -> None:
        if not (self._is_cut or self.other._closed):
            at_s = max(self._last_arrival_s, monotonic_s()) + self._latency_s
            asyncio.get_running_loop().call_at(at_s, self.other.close)


def kind_of(frame: bytes) -> bytes:
    """The class name of an encoded frame: a short msgpack map that begins with the key "t" and a short string."""
    return frame[4 : 4 + (frame[3] & 0x1F)]


class HomeDHT:
    """One process's use of the DHT, with the bytes of `KademliaDHT`: it stores at 20 nodes, and reads from one of them.

    The first dialable machines keep the entries, so the servers are among them.
    """

    def __init__(self, network: HomeNetwork, peer: PeerId) -> None:
        self._network = network
        self._peer = peer
        self._view = network.dht.of(peer)

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self._network.links[self._peer].frames += 1
        await self._exchange(self._nodes(), len(sealed) + _ADDRESS_BYTES, 0)
        await self._view.announce(sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        found = self._network.dht.live()
        await self._read(0, found)
        self._network.addresses.pop(self._peer, None)
        return found

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        entries, total = self._network.dht.sample(self._peer, named)
        await self._read(len(named), [sealed for sealed, _ in entries.values()])
        if total > WHOLE_ENTRIES:
            self._network.addresses.setdefault(self._peer, set()).update(entries)
        else:
            self._network.addresses.pop(self._peer, None)
        return self._view.keep(entries, total)

    def _nodes(self) -> list[PeerId]:
        if not (nodes := self._network.dialable()[:_COPIES]):
            raise TimeoutError("no node of the DHT answers")
        return nodes

    async def _read(self, names: int, found: Sequence[bytes]) -> None:
        nodes = self._nodes()
        size_bytes = sum(map(len, found)) + len(found) * _ADDRESS_BYTES + len(nodes) * _NAME_BYTES
        await self._exchange([self._network.random.choice(nodes)], names * _NAME_BYTES, size_bytes)

    async def _exchange(self, nodes: Sequence[PeerId], asked_bytes: int, answer_bytes: int) -> None:
        links, now_s = self._network.links, monotonic_s()
        mine, others = links[self._peer], [links[peer] for peer in nodes if peer != self._peer]
        asked_bytes, answer_bytes = asked_bytes + FRAMING_BYTES, answer_bytes + FRAMING_BYTES
        mine.sent_bytes[DHT] += len(others) * asked_bytes
        mine.received_bytes += len(others) * answer_bytes
        ends_s = [mine.up.short(now_s, len(others) * asked_bytes), mine.down.short(now_s, len(others) * answer_bytes)]
        for node in others:
            node.sent_bytes[DHT] += answer_bytes
            node.received_bytes += asked_bytes
            ends_s += node.down.short(now_s, asked_bytes), node.up.short(now_s, answer_bytes)
        await asyncio.sleep(max(ends_s) - now_s + 2 * self._network.latency_s())
