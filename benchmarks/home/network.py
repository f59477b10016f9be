"""The in-memory network with home links, on which every frame takes the time of its real size on each link it crosses.

A *frame* is one message on a stream. Because the simulated model is small, a frame may stand for a much larger real one
(`scale.py`). A *lane* is a direct connection for bulk data, which can use several TCP connections on a lossy link.

Peers behind NAT keep connections to the dialable peers, which can therefore reach them. Two peers behind NAT talk
through a relay, although their bulk streams go directly if both routers allow hole punching. A machine that loses power
closes no connection, and just falls silent.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Mapping, Sequence

from benchmarks.home.links import DHT, REDUCED, RELAYED, TEXT, Direction, HostLink, congestion_limit_bps
from benchmarks.home.scale import Scale
from benchmarks.memory_network import Link, MemoryDHT, MemoryNetwork, MemoryTransport, StreamEnd
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import MAX_SAMPLE_ENTRIES
from swarm.net.tasks import all_of
from swarm.net.transport import AnnouncementSample, StreamLostError

_LATENCY = Link(min_latency_s=0.01, max_latency_s=0.05)
FRAMING_BYTES = 150
"""The overhead of each frame: its encryption, its last packet's headers, and its line in a receipt."""
_CIRCUIT_FRAMES = 3
"""The frames that each of the three machines sends to open a relayed stream."""
_SHORT_BYTES = 4096
"""Frames up to this size are carried without a timer, which makes the simulation faster."""
_BUFFER_BYTES = 256 * 1024
_DIAL_LIMIT_S = 15.0
_KEEPALIVE_S = 60.0
"""The assumed time after which a connection to a silent machine breaks."""
_FOUND_AGAIN_S = 60.0
"""After a machine's address has changed, the others dial the old one for this long."""
_LOSSY_LATENCY_S = 0.045
"""A lossy link adds this latency in each direction, which makes a typical round trip 150 ms."""
_DHT_REPLICAS = 20
_ADDRESS_BYTES = 300
"""The size of the addresses or relays in a real announcement."""
_NAME_BYTES = 62
"""The size of a peer's id in a DHT request, or of a neighbour in its response."""


class HomeNetwork(MemoryNetwork):
    """The links of all machines, and the DHT."""

    def __init__(self, seed: int, scale: Scale, links: Mapping[PeerId, HostLink]) -> None:
        super().__init__(seed, _LATENCY)
        self.scale = scale
        self.links = links
        self.dht = MemoryDHT()
        self._dialable = [peer for peer, link in links.items() if link.host.is_dialable]
        self.addresses: dict[PeerId, set[PeerId]] = {}
        """For each peer that reads only a sample of the DHT, the peers that it found there. It reaches no others."""
        self._live_dialable: list[PeerId] | None = None
        """The cached result of `dialable`."""
        self._found_again_s: dict[PeerId, float] = {}
        self.households = {peer: link.host.household for peer, link in links.items() if link.host.household}
        """The household of each PC that has one. The PCs of a household share one link to the internet."""
        self._household_links = {household: HostLink(links[peer].host) for peer, household in self.households.items()}

    def plug_in(self, peer: PeerId) -> HomeTransport:
        """Connect a machine's new process, which has not measured its link yet, and return its transport."""
        self._ends[peer] = {}
        self._live_dialable = None
        self.links[peer].peaks_bps.clear()
        return HomeTransport(self, peer)

    def unplug(self, peer: PeerId, *, is_silent: bool) -> None:
        """End a machine's process and the streams that it relays. If it is silent, others notice only by a timeout."""
        for end in self._open_ends():
            is_own_stream = peer in (end.local, end.remote)
            if peer == end.relay or (is_silent and is_own_stream):
                end.cut(_KEEPALIVE_S if is_silent else self.latency_s())
        self.kill(peer)
        self._live_dialable = None

    def change_address(self, peer: PeerId) -> None:
        """Give a machine a new address. Its streams fall silent, and others need a while to find it again."""
        self._found_again_s[peer] = monotonic_s() + _FOUND_AGAIN_S
        for end in self._open_ends():
            if peer in (end.local, end.remote, end.relay):
                end.cut(_KEEPALIVE_S)

    def _open_ends(self) -> list[HomeEnd]:
        return [end for ends in self._ends.values() for end in ends if isinstance(end, HomeEnd)]

    def path(self, source: PeerId, target: PeerId, *, is_lane: bool) -> tuple[list[Direction], float]:
        """Return the bottlenecks that one direction of a new connection crosses, and its latency."""
        near = self.links[source]
        far = self.links[target]
        bottlenecks = [near.up, far.down]
        latency_s = self.latency_s()
        if near.host.household:
            bottlenecks.append(self._household_links[near.host.household].up)
        if far.host.household:
            bottlenecks.append(self._household_links[far.host.household].down)

        losses = [host.loss for host in (near.host, far.host) if host.loss and monotonic_s() >= host.trouble_from_s]
        if losses:
            latency_s += len(losses) * _LOSSY_LATENCY_S
            bottlenecks.append(Direction(congestion_limit_bps(sum(losses), 2 * latency_s, is_lane=is_lane)))
        return bottlenecks, latency_s

    async def fetch_text(self, peer: PeerId, size_bytes: int) -> None:
        """Spend the time and the bandwidth of a download from a server. Wait while all servers are off."""
        while True:
            servers = [candidate for candidate in self.dialable() if self.links[candidate].host.kind == "server"]
            if servers:
                server = self.random.choice(servers)
                bottlenecks, _ = self.path(server, peer, is_lane=True)
                await all_of(*(direction.carry(size_bytes) for direction in bottlenecks))
                self.links[server].sent_bytes[TEXT] += size_bytes
                self.links[peer].received_bytes += size_bytes
                if self.is_alive(server):
                    return
            await asyncio.sleep(_DIAL_LIMIT_S)

    def dialable(self) -> list[PeerId]:
        """Return the dialable machines that are on, servers first."""
        if self._live_dialable is None:
            self._live_dialable = [peer for peer in self._dialable if self.is_alive(peer)]
        return self._live_dialable

    def is_in_transit(self, peer: PeerId, other: PeerId) -> bool:
        """Return whether a long frame is in transit between two peers, in either direction."""
        for end in self._ends.get(peer, ()):
            if end.remote == other and any(
                isinstance(side, HomeEnd) and side.is_in_transit for side in (end, end.other)
            ):
                return True
        return False

    async def connect(self, source: PeerId, target: PeerId, *, is_bulk: bool = False) -> StreamEnd:
        if not self.is_alive(target) and self.links[target].host.is_dialable:
            await asyncio.sleep(_DIAL_LIMIT_S)  # a machine that is off sends no refusal
        if monotonic_s() < self._found_again_s.get(target, 0.0):
            await asyncio.sleep(_DIAL_LIMIT_S)
            raise StreamLostError(f"{target} does not answer at its old address")

        known_peers = self.addresses.get(source)
        if known_peers is not None and target not in known_peers:
            is_in_invite = target == self._dialable[0]
            if not is_in_invite:
                raise StreamLostError(f"{target} has no known address")
        return await super().connect(source, target, is_bulk=is_bulk)

    def _pair(self, source: PeerId, target: PeerId, is_bulk: bool) -> tuple[StreamEnd, StreamEnd]:
        """Return the two ends of a new stream, which goes through a relay if it has no direct path."""
        near = self.links[source].host
        far = self.links[target].host
        relay = None
        if not (near.is_dialable or far.is_dialable):
            relays = self.dialable()
            if not relays:
                raise StreamLostError(f"{target} has no relay")
            can_punch_hole = is_bulk and near.keeps_ports and far.keeps_ports
            if not can_punch_hole:
                relay = self.random.choice(relays)
                for peer in (source, relay, target):
                    self.links[peer].frames += _CIRCUIT_FRAMES
        return HomeEnd(self, source, target, relay, is_bulk), HomeEnd(self, target, source, relay, is_bulk)


class HomeTransport(MemoryTransport):
    """A machine's transport, which reports the link rates that were measured in its recent rounds."""

    _network: HomeNetwork

    @property
    def rates_bps(self) -> tuple[int, int]:
        peaks_bps = self._network.links[self.peer_id].peaks_bps
        up_bps = max((up for up, _ in peaks_bps), default=0.0)
        down_bps = max((down for _, down in peaks_bps), default=0.0)
        scale = self._network.scale
        fastest_bps = scale.real.charter.deadlines.fastest_bps
        return scale.shrink(min(fastest_bps, up_bps)), scale.shrink(min(fastest_bps, down_bps))

    async def measure(self) -> None:
        await self._network.links[self.peer_id].measure()


class HomeEnd(StreamEnd):
    """One end of a stream. It sends one frame at a time, through all bottlenecks at once, so the slowest decides."""

    def __init__(
        self, network: HomeNetwork, local: PeerId, remote: PeerId, relay: PeerId | None, is_bulk: bool
    ) -> None:
        super().__init__(network, local, remote, False, 0)
        self.relay = relay
        self._scale = network.scale
        self._local_link = network.links[local]
        self._remote_link = network.links[remote]
        self._relay_link = None if relay is None else network.links[relay]
        self._bottlenecks, self._latency_s = network.path(local, relay or remote, is_lane=is_bulk and not relay)
        if relay is not None:
            onward_bottlenecks, onward_latency_s = network.path(relay, remote, is_lane=False)
            self._bottlenecks += onward_bottlenecks
            self._latency_s += onward_latency_s
        self._processors = [link.processor for link in (self._local_link, self._remote_link) if link.processor]

        self._queue = deque[tuple[bytes, float]]()
        """The frames to send, with their real sizes. The first one is in transit."""
        self._queued_bytes = 0.0
        self._frame_began_s = 0.0
        self._bottlenecks_left = 0
        self._is_cut = False

    @property
    def is_in_transit(self) -> bool:
        return bool(self._queue) and not self._is_cut

    async def send(self, frame: bytes) -> None:
        if self._closed:
            raise StreamLostError(f"stream to {self.remote} is closed")
        size_bytes = self._count_traffic(frame)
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

    def _count_traffic(self, frame: bytes) -> float:
        """Count the real traffic that a frame stands for at all machines involved, and return its size."""
        kind = kind_of(frame)
        size_bytes, frames = self._scale.real_size(kind, len(frame))
        size_bytes += frames * FRAMING_BYTES
        self._local_link.frames += frames
        self._local_link.sent_bytes[kind] += size_bytes
        self._remote_link.received_frames[kind] += frames
        self._remote_link.received_bytes += size_bytes
        if self._relay_link is not None:
            self._relay_link.frames += frames
            self._relay_link.received_bytes += size_bytes
            self._relay_link.sent_bytes[RELAYED] += size_bytes
        return size_bytes

    def _send_next(self) -> None:
        """Deliver the short frames at the front of the queue, and begin to transfer the first long one."""
        now_s = monotonic_s()
        while self._queue:
            frame, size_bytes = self._queue[0]
            if size_bytes > _SHORT_BYTES:
                bottlenecks = self._bottlenecks
                if kind_of(frame) in REDUCED:
                    bottlenecks = bottlenecks + self._processors
                self._bottlenecks_left = len(bottlenecks)
                self._frame_began_s = now_s
                for direction in bottlenecks:
                    direction.begin(size_bytes, self._on_bottleneck_passed)
                return
            self._deliver(max([direction.carry_short(now_s, size_bytes) for direction in self._bottlenecks]))
        if self._closed:
            self._close_other_end()

    def _on_bottleneck_passed(self) -> None:
        self._bottlenecks_left -= 1
        if self._bottlenecks_left:
            return
        now_s = monotonic_s()
        _, size_bytes = self._queue[0]
        for direction in self._bottlenecks:
            if direction.carried is not None:
                direction.carried.append((self._frame_began_s, now_s, size_bytes))
        self._deliver(now_s)
        self._changed.fire()
        self._send_next()

    def _deliver(self, sent_s: float) -> None:
        frame, size_bytes = self._queue.popleft()
        self._queued_bytes -= size_bytes
        self._arrive_at(sent_s + self._latency_s, frame)

    def _drop_queue(self) -> None:
        if not self._queue:
            return
        for direction in self._bottlenecks + self._processors:
            direction.drop(self._on_bottleneck_passed)
        self._queue.clear()
        self._queued_bytes = 0.0
        self._changed.fire()
        if self._closed:
            self._close_other_end()

    def cut(self, after_s: float) -> None:
        """Let nothing through from now on, and break the stream after `after_s` seconds."""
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
            self._close_other_end()

    def _close_other_end(self) -> None:
        """Close the other end once the last frame has arrived, unless the connection is cut and cannot tell it."""
        if not (self._is_cut or self.other._closed):
            at_s = max(self._last_arrival_s, monotonic_s()) + self._latency_s
            asyncio.get_running_loop().call_at(at_s, self.other.close)


def kind_of(frame: bytes) -> bytes:
    """Return the class name of an encoded frame, without decoding it."""
    # A frame is a short msgpack map whose first key is "t". The fourth byte holds the length of that key's value.
    name_length = frame[3] & 0x1F
    return frame[4 : 4 + name_length]


class HomeDHT:
    """One process's access to the DHT, with the traffic of `KademliaDHT`: it stores at 20 nodes, and reads from one.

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
        announcements = self._network.dht.live()
        await self._read(0, announcements)
        self._network.addresses.pop(self._peer, None)
        return announcements

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        entries, total = self._network.dht.sample(self._peer, named)
        await self._read(len(named), [sealed for sealed, _ in entries.values()])
        if total > MAX_SAMPLE_ENTRIES:
            self._network.addresses.setdefault(self._peer, set()).update(entries)
        else:
            self._network.addresses.pop(self._peer, None)
        return self._view.keep(entries, total)

    def _nodes(self) -> list[PeerId]:
        nodes = self._network.dialable()[:_DHT_REPLICAS]
        if not nodes:
            raise TimeoutError("no node of the DHT answers")
        return nodes

    async def _read(self, named_peers: int, announcements: Sequence[bytes]) -> None:
        """Spend the time and the traffic of reading these announcements from a random node."""
        nodes = self._nodes()
        response_bytes = sum(map(len, announcements)) + len(announcements) * _ADDRESS_BYTES + len(nodes) * _NAME_BYTES
        await self._exchange([self._network.random.choice(nodes)], named_peers * _NAME_BYTES, response_bytes)

    async def _exchange(self, nodes: Sequence[PeerId], request_bytes: int, response_bytes: int) -> None:
        """Spend the time and the traffic of one request to each of the nodes."""
        now_s = monotonic_s()
        own_link = self._network.links[self._peer]
        node_links = [self._network.links[peer] for peer in nodes if peer != self._peer]
        request_bytes += FRAMING_BYTES
        response_bytes += FRAMING_BYTES

        own_link.sent_bytes[DHT] += len(node_links) * request_bytes
        own_link.received_bytes += len(node_links) * response_bytes
        ends_s = [
            own_link.up.carry_short(now_s, len(node_links) * request_bytes),
            own_link.down.carry_short(now_s, len(node_links) * response_bytes),
        ]
        for link in node_links:
            link.sent_bytes[DHT] += response_bytes
            link.received_bytes += request_bytes
            ends_s.append(link.down.carry_short(now_s, request_bytes))
            ends_s.append(link.up.carry_short(now_s, response_bytes))
        await asyncio.sleep(max(ends_s) - now_s + 2 * self._network.latency_s())
