"""The interfaces of a network: streams of frames between authenticated peers, and a DHT of the peers.

Each has two implementations: `benchmarks.memory_network` (seeded latency, loss of peers, partitions, virtual time) and
the two adapters to hivemind (`libp2p.py`, `dht/kademlia.py`). Protocol code sees only these types.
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
    """Closes a connection that was not handed on yet, if the block fails or is cancelled."""
    try:
        yield
    except BaseException:
        close()
        raise


class Stream(Protocol):
    """An ordered, reliable, bidirectional sequence of frames with one authenticated peer."""

    @property
    def remote(self) -> PeerId: ...

    async def send(self, frame: bytes) -> None:
        """Sends one frame, waiting while the link is full. Raises StreamLostError."""
        ...

    async def receive(self, max_bytes: int) -> Buffer:
        """Receives one frame. Its memory is valid until the caller receives the next one.

        Raises:
            StreamLostError: the other end closed or vanished.
            ProtocolError: the announced frame is longer than `max_bytes`.
        """
        ...

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Sends no faster than this from now on; None: no limit. Networks that cannot do this ignore it."""
        ...

    def close(self) -> None:
        """Closes both directions at once; the other end sees StreamLostError after what was already sent."""
        ...


StreamHandler = Callable[[Stream], Awaitable[None]]


class Transport(Protocol):
    """Opens streams to peers by id, and hands incoming ones to one handler."""

    @property
    def peer_id(self) -> PeerId: ...

    async def open(self, peer: PeerId) -> Stream:
        """Opens a stream. Raises StreamLostError when the peer cannot be reached."""
        ...

    async def open_bulk(self, peer: PeerId) -> Stream:
        """As `open`, for many bytes: if the network has a cheaper way to the peer, the stream takes it."""
        ...

    def reads(self, peer: PeerId) -> str:
        """The newest release whose frames a peer reads; the first release while the peer has named none."""
        ...

    @property
    def rates_bps(self) -> tuple[int, int]:
        """Measured bits per second of this peer's link, up and down; 0 while nothing has been measured."""
        ...

    async def measure(self) -> None:
        """Measures the link in use, until cancelled."""
        ...

    async def serve(self, handler: StreamHandler) -> None:
        """Calls `handler` for every incoming stream, each in its own task; the stream closes when it returns."""
        ...


class AnnouncementSample(NamedTuple):
    """A part of the DHT's announcements, not yet verified."""

    entries: Sequence[bytes]
    total: int
    """How many the DHT holds, by the word of the node that was asked."""


class DHT(Protocol):
    """Signed announcements that all peers can find: addresses and progress. They do not decide about admission."""

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        """Publishes this peer's sealed announcement, replacing the one before."""
        ...

    async def announcements(self) -> Sequence[bytes]:
        """Every sealed announcement that can be found now, in no order, not yet verified."""
        ...

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        """The announcements of up to 64 named peers, or else a sample, with those found before that have not expired.

        In a small swarm a sample has all. Nodes of releases before 0.9 may not answer.
        """
        ...
