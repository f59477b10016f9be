"""Checks every outgoing message (frame) against its permit, and writes it to the ledger before it leaves.

These classes wrap any transport and any DHT, and they are the only way in which protocol code can send. They decide
nothing themselves. The data policy's gate has already decided which kinds of frame may go to which recipients, and has
stated that in a `Permit`. Because the ledger entry comes first, a crash can leave an entry for a frame that was never
sent, but never a frame without an entry.

Frames of the protocol itself, such as requests and votes, all use one permanent permit, the *standing permit*.

Peers may run different releases of Tapestry, so each frame is encoded for the release at the other end.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from types import UnionType
from typing import Any, overload

from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.frame_kinds import FRAME_KINDS
from swarm.net.shared_encodings import EncodedFrame, SharedEncodings
from swarm.net.throttle import Throttle
from swarm.net.transport import DHT, AnnouncementSample, Stream, StreamHandler, StreamLostError, Transport
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind, Permit
from swarm.vector.threads import compute
from swarm.versioning import serialization

DIRECTORY = "directory"
"""The recipient that the ledger names for announcements, which stands for the DHT."""
SEND_LIMIT_S = 30.0
"""A peer that takes longer than this to read one frame counts as lost, so that frames for it do not pile up."""

_CHUNK_FRAMES = wire.Part, wire.Sum, wire.ChunkResult, wire.InputData
"""Frames that a worker thread may encode, because their bytes do not change meanwhile."""


class PermitViolationError(AssertionError):
    """Code tried to send a frame that its permit does not cover, which is a bug. Nothing was sent."""


class AuditedStream:
    """A stream of typed frames that sends a frame only if a permit covers it and the ledger has recorded it."""

    def __init__(
        self,
        stream: Stream,
        ledger: Ledger,
        standing_permit: Permit,
        remote_release: Callable[[], str] = lambda: serialization.FIRST_RELEASE,
        throttle: Throttle | None = None,
    ) -> None:
        self._remote_release = remote_release
        """Returns the newest release whose frames the other end can read. Newer fields are left out of frames."""
        self._stream = stream
        self._throttle = throttle
        self.send_timeout_s: float | None = SEND_LIMIT_S
        """How long sending one frame may take, or None if other code checks that the other end is still there."""
        self.shared_results: SharedEncodings | None = None
        """If set, results are encoded only once for all streams that have this object."""
        self._ledger = ledger
        self._standing_permit = standing_permit
        """The gate's standing permit, which covers the protocol's own frames."""
        self._relay_region: str | None = getattr(stream, "relay_region", None)
        """The region of the relay that carries this stream, or None if the stream is direct."""

    @property
    def host(self) -> str:
        """The IP address from which the other end opened this stream, or an empty string if it is unknown."""
        return self._stream.find_host()

    @property
    def remote(self) -> PeerId:
        return self._stream.remote

    @property
    def is_relayed(self) -> bool:
        return self._relay_region is not None

    async def send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        """Send one frame under `permit`, or by default under the gate's standing permit for protocol frames.

        Raises:
            StreamLostError: The other end is gone, its release does not know this frame, or the frame must stay in
                its region and the stream goes through a relay outside it.
            StateError: The ledger cannot be written, so nothing was sent.
            PermitViolationError: The permit does not cover this frame.
        """
        if permit is None:
            permit = self._standing_permit
        kind = _kind_of(frame, permit)
        release = self._remote_release()
        self._check_may_send(frame, kind, permit, release)

        # `compute` moves work on many bytes to a worker thread. Other frames count as empty, and so stay on the loop.
        chunk_bytes = len(frame.data) if isinstance(frame, _CHUNK_FRAMES) else 0

        async def encode() -> EncodedFrame:
            return await compute(chunk_bytes, self._encode, frame, release)

        if self.shared_results is not None and isinstance(frame, wire.ChunkResult):
            payload, digest = await self.shared_results.get(frame, release, encode)
        else:
            payload, digest = await encode()
        if self._throttle is not None:
            await self._throttle.wait_for_turn(len(payload))

        # The ledger entry comes first: if it cannot be written, the frame does not leave.
        self._ledger.record_digest(self.remote, kind, len(payload), digest.hex(), permit.id)
        try:
            async with asyncio.timeout(self.send_timeout_s):
                await self._stream.send(payload)
        except TimeoutError:
            self._stream.close()
            raise StreamLostError(f"{self.remote} took nothing for {self.send_timeout_s or 0:.0f} s") from None

    def _check_may_send(self, frame: wire.Frame, kind: Kind, permit: Permit, release: str) -> None:
        """Raise unless the permit covers the frame and the route that it takes, and the other end can read it."""
        if not permit.covers(kind, self.remote):
            raise PermitViolationError(f"permit {permit.id} does not cover {kind} to {self.remote}")
        if permit.region and self.is_relayed and self._relay_region != permit.region:
            raise StreamLostError(
                f"{self.remote} is reached through a relay outside region {permit.region}, which {permit.id} stays in"
            )
        if serialization.is_newer(serialization.release_of(type(frame)), release):
            raise StreamLostError(f"{self.remote} runs an older release, which knows no {type(frame).__name__}")

    def _encode(self, frame: wire.Frame, release: str) -> EncodedFrame:
        payload = wire.encode(frame, release)
        return EncodedFrame(payload, self._ledger.digest(payload))

    @overload
    async def receive[F](self, expected: type[F], max_bytes: int) -> F: ...
    @overload
    async def receive(self, expected: UnionType, max_bytes: int) -> Any: ...
    async def receive(self, expected: Any, max_bytes: int) -> Any:
        """Receive the next frame, which must be one of the `expected` types. Raises StreamLostError or ProtocolError.

        A field that is a memoryview is valid only until the next frame is received.
        """
        payload = await self._stream.receive(max_bytes)
        inbox = self._ledger.inbox  # It collects the digests of received frames, for which this peer signs receipts.
        if inbox is not None:
            digest = await compute(len(payload), self._ledger.digest, payload)
            inbox.note(self.remote, payload, digest)
        return wire.decode(payload, expected)

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limit the sending rate from now on, or lift the limit with None."""
        self._stream.limit_rate(bytes_per_s)

    def close(self) -> None:
        self._stream.close()


def _kind_of(frame: wire.Frame, permit: Permit) -> Kind:
    """Return the kind of data in a frame. Where two kinds use the same frames, the permit decides."""
    kind = FRAME_KINDS[type(frame)]
    if kind is Kind.CORPUS and Kind.MODEL_FILES in permit.kinds:
        return Kind.MODEL_FILES
    if kind is Kind.SCORES and Kind.PASSED_SCORES in permit.kinds:
        return Kind.PASSED_SCORES
    return kind


class AuditedTransport:
    """A transport that opens `AuditedStream`s. Handlers of incoming streams wrap theirs with `audit`."""

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        standing_permit: Permit,
        min_release: str = "",
        throttle: Throttle | None = None,
    ) -> None:
        """Wrap a transport.

        Args:
            standing_permit: The permit for frames that are sent without one of their own.
            min_release: The oldest release that may take part in the run, whose frames every peer can therefore read.
            throttle: A limit on the sending rate of all streams together.
        """
        self._throttle = throttle
        self._min_release: Callable[[], str] = lambda: min_release
        self._transport = transport
        self._ledger = ledger
        self._standing_permit = standing_permit

    def follow_min_release(self, min_release: Callable[[], str]) -> None:
        """Ask `min_release` for the run's oldest release from now on, because an amendment may raise it."""
        self._min_release = min_release

    @property
    def peer_id(self) -> PeerId:
        return self._transport.peer_id

    async def open(self, peer: PeerId) -> AuditedStream:
        return self.audit(await self._transport.open(peer))

    async def open_bulk(self, peer: PeerId) -> AuditedStream:
        return self.audit(await self._transport.open_bulk(peer))

    @property
    def rates_bps(self) -> tuple[int, int]:
        """The measured upload and download rates in bits per second, adjusted to the throttle if there is one."""
        measured = self._transport.rates_bps
        return measured if self._throttle is None else self._throttle.capped(measured)

    async def measure(self) -> None:
        await self._transport.measure()

    async def serve(self, handler: StreamHandler) -> None:
        await self._transport.serve(handler)

    def audit(self, stream: Stream) -> AuditedStream:
        """Wrap a raw stream, so that its outgoing frames are checked and recorded."""
        named_release = self._transport.reads(stream.remote)

        def remote_release() -> str:
            if named_release != serialization.FIRST_RELEASE:
                return named_release
            # A peer behind a relay has named no release. The run's may rise while the stream is open.
            return self._min_release() or serialization.FIRST_RELEASE

        return AuditedStream(stream, self._ledger, self._standing_permit, remote_release, self._throttle)


class AuditedDHT:
    """A DHT that writes each of this peer's announcements to the ledger before publishing it."""

    def __init__(self, dht: DHT, ledger: Ledger, standing_permit: Permit) -> None:
        self._dht = dht
        self._ledger = ledger
        self._standing_permit = standing_permit

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self._ledger.record(DIRECTORY, Kind.ANNOUNCE, sealed, self._standing_permit.id)
        await self._dht.announce(sealed, lifetime_s)

    async def announcements(self) -> Sequence[bytes]:
        return await self._dht.announcements()

    async def sample(self, named: Collection[PeerId] = ()) -> AnnouncementSample:
        return await self._dht.sample(named)


def is_service(recipient: str) -> bool:
    """Return whether a recipient in the ledger is a web service outside the run, rather than a peer."""
    return "://" in recipient
