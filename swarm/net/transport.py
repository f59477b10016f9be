"""Defines the interfaces of a network: streams of frames between authenticated peers, and a DHT to find the peers.

A *frame* is one message, which always arrives whole. Protocol code sees only these types. Real networks implement them
in `libp2p.py` and `dht/kademlia.py`, or without the libp2p daemon in `dial_out.py` and `dht/delegated.py`. Simulations
use `benchmarks.memory_network`, which has seeded latency, failing peers, partitions and virtual time.
"""

from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Protocol

from swarm.identity.peer_id import PeerId

Buffer = bytes | bytearray | memoryview


class StreamLostError(Exception):
    """The other end is gone or cannot be reached, or the stream was closed. Every call to a peer may raise this."""


@contextmanager
def closed_on_error(close: Callable[[], None]) -> Generator[None]:
    """Call `close` if the block fails or is cancelled, so that a connection without an owner yet does not leak."""
    try:
        yield
    except BaseException:
        close()
        raise


class Stream(Protocol):
    """An ordered, reliable, bidirectional sequence of frames with one authenticated peer."""

    @property
    def remote(self) -> PeerId:
        """The peer at the other end."""
        ...

    def find_host(self) -> str:
        """Return the IP address from which the other end opened this stream, or an empty string if it is unknown."""
        ...

    async def send(self, frame: bytes) -> None:
        """Send one frame, waiting while the link is full. Raises StreamLostError."""
        ...

    async def receive(self, max_bytes: int) -> Buffer:
        """Receive one frame. Its memory is valid only until the caller receives the next one.

        Raises:
            StreamLostError: The other end closed the stream or vanished.
            ProtocolError: The announced frame is longer than `max_bytes`.
        """
        ...

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limit the sending rate from now on, or lift the limit with None. Networks that cannot do this ignore it."""
        ...

    def close(self) -> None:
        """Close both directions. The other end receives what was already sent, and then gets StreamLostError."""
        ...


StreamHandler = Callable[[Stream], Awaitable[None]]


class Transport(Protocol):
    """Opens streams to peers by id, and hands incoming ones to one handler."""

    @property
    def peer_id(self) -> PeerId: ...

    async def open(self, peer: PeerId) -> Stream:
        """Open a stream to a peer. Raises StreamLostError if the peer cannot be reached."""
        ...

    async def open_bulk(self, peer: PeerId) -> Stream:
        """Open a stream for bulk data, over a cheaper route than that of `open` if the network has one."""
        ...

    def reads(self, peer: PeerId) -> str:
        """Return the newest release whose frames a peer can read, or the first release if the peer has named none."""
        ...

    @property
    def rates_bps(self) -> tuple[int, int]:
        """The measured upload and download rates in bits per second, which are 0 until the first measurement."""
        ...

    async def measure(self) -> None:
        """Measure the link from the traffic that it carries, until cancelled."""
        ...

    async def serve(self, handler: StreamHandler) -> None:
        """Call `handler` for every incoming stream, each in its own task. A stream closes when its handler returns."""
        ...


class AnnouncementSample(NamedTuple):
    """Some of the DHT's announcements, which have not been verified yet."""

    entries: Sequence[bytes]
    total: int
    """The number of announcements in the whole DHT, as claimed by the node that was asked."""


class DHT(Protocol):
    """A directory of signed announcements, with the peers' addresses and progress. It plays no part in admission."""

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        """Publish this peer's signed announcement, replacing the previous one."""
        ...

    async def announcements(self) -> Sequence[bytes]:
        """Return every signed announcement that can be found now, unordered and unverified."""
        ...

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        """Return the announcements of up to 64 named peers, or a sample if no peer is named.

        The result also includes announcements found earlier that have not expired. In a small swarm, a sample contains
        every peer.
        """
        ...


class NodeDHT(DHT, Protocol):
    """A `DHT` on a real network, with the operations that keep a node in it."""

    @property
    def records(self) -> int:
        """The number of entries that this node stores."""
        ...

    async def enter(self, entry_points: Sequence[PeerId]) -> None:
        """Enter the DHT through those of these nodes that answer."""
        ...

    async def pass_on(self, authors: Collection[PeerId]) -> None:
        """Publish the new entries that these peers have stored here, because they can reach no other node."""
        ...
