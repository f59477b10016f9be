"""The two ends of a relayed stream: they authenticate each other and encrypt, so the relay can read nothing.

Each end signs a fresh X25519 key for the other (`wire.RelayKey`); the answer names the key that it answers. Both derive
a key per direction by HKDF-SHA256 from the shared secret, salted with both public keys. All later frames are
AES-256-GCM, numbered in each direction, so no frame can be altered, repeated or left out unnoticed. A replayed opening
is useless without its private key: the later frames can be neither read nor written.
"""

import asyncio
import struct
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream

HANDSHAKE_LIMIT_S = 5.0
_KEY_BYTES = 32
_PIECE_BYTES = 512 * wire.KIB
_MORE, _LAST = b"\1", b"\0"
_NONCE = struct.Struct("<Q4x")


async def call(
    stream: AuditedStream, identity: Identity, run_id: str, peer: PeerId, *, region: str = "", punches: bool = False
) -> "Circuit":
    """Opens a relayed stream to `peer`; `region` is the relay's.

    Raises:
        ProtocolError: the relay refuses, or another peer answers.
        StreamLostError, TimeoutError: no answer.
    """
    async with asyncio.timeout(HANDSHAKE_LIMIT_S):
        own = X25519PrivateKey.generate()
        mine = own.public_key().public_bytes_raw()
        await _say(stream, identity, wire.RelayKey(run_id, peer, mine, b"", punches))
        said = await stream.receive(wire.RelayData | wire.Refusal, wire.MAX_REQUEST_BYTES)
        if isinstance(said, wire.Refusal):
            raise ProtocolError(f"the relay refused: {said.reason}")
        theirs = _checked(said, identity, run_id, peer, mine).key
    opening, answering = _keys(own, theirs, mine + theirs)
    return Circuit(stream, peer, opening, answering, punches, region)


async def answer(
    stream: AuditedStream, identity: Identity, run_id: str, peer: PeerId, *, region: str = ""
) -> "Circuit":
    """Answers `peer` on a parked stream. Raises as `call`."""
    async with asyncio.timeout(HANDSHAKE_LIMIT_S):
        said = await stream.receive(wire.RelayData, wire.MAX_REQUEST_BYTES)
        asked = _checked(said, identity, run_id, peer, b"")
        theirs = asked.key
        own = X25519PrivateKey.generate()
        mine = own.public_key().public_bytes_raw()
        await _say(stream, identity, wire.RelayKey(run_id, peer, mine, theirs, asked.punches))
    opening, answering = _keys(own, theirs, theirs + mine)
    return Circuit(stream, peer, answering, opening, asked.punches, region)


@dataclass(eq=False)
class Circuit:
    """A `swarm.net.transport.Stream` through a relay."""

    stream: AuditedStream
    remote: PeerId
    sealing: AESGCM
    opening: AESGCM
    punches: bool
    """Whether this stream only arranges a direct connection."""
    relay_region: str
    """The relay's region, as the relay announces it; empty while that is unknown."""

    def __post_init__(self) -> None:
        self._sent = self._received = 0
        self._one_at_a_time = asyncio.Lock()

    async def send(self, frame: bytes) -> None:
        async with self._one_at_a_time:
            view = memoryview(frame)
            for begin in range(0, max(1, len(view)), _PIECE_BYTES):
                piece = view[begin : begin + _PIECE_BYTES]
                mark = _MORE if begin + _PIECE_BYTES < len(view) else _LAST
                sealed = self.sealing.encrypt(_NONCE.pack(self._sent), mark + bytes(piece), None)
                self._sent += 1
                await self.stream.send(wire.RelayData(memoryview(sealed)))

    async def receive(self, max_bytes: int) -> bytearray:
        frame = bytearray()
        while True:
            data = await self.stream.receive(wire.RelayData, wire.MAX_RELAYED_BYTES)
            try:
                piece = self.opening.decrypt(_NONCE.pack(self._received), data.data, None)
            except InvalidTag:
                raise ProtocolError(f"a relayed frame that {self.remote} did not seal") from None
            self._received += 1
            frame += memoryview(piece)[1:]
            if len(frame) > max_bytes:
                raise ProtocolError(f"a relayed frame of more than the {max_bytes} bytes that are allowed")
            if piece[:1] != _MORE:
                return frame

    def limit_rate(self, bytes_per_s: int | None) -> None:
        self.stream.limit_rate(bytes_per_s)

    def close(self) -> None:
        self.stream.close()


async def _say(stream: AuditedStream, identity: Identity, key: wire.RelayKey) -> None:
    await stream.send(wire.RelayData(memoryview(wire.encode_sealed(wire.seal(identity, key)))))


def _checked(data: wire.RelayData, identity: Identity, run_id: str, peer: PeerId, answers: bytes) -> wire.RelayKey:
    """The other end's key. Raises ProtocolError if its author is not `peer`, or if it is for another peer or stream."""
    sealed = wire.decode(data.data, wire.Sealed)
    said = wire.unseal(sealed, wire.RelayKey)
    meant = (said.run_id, said.peer, said.answers) == (run_id, identity.peer_id, answers)
    if sealed.author != peer or not meant or len(said.key) != _KEY_BYTES:
        raise ProtocolError("the other end of a relayed stream is not who it should be")
    return said


def _keys(own: X25519PrivateKey, theirs: bytes, both: bytes) -> tuple[AESGCM, AESGCM]:
    """The sending keys of the opening and the answering end. Raises ProtocolError for an invalid public key."""
    try:
        secret = own.exchange(X25519PublicKey.from_public_bytes(theirs))
    except ValueError:
        raise ProtocolError("a relayed stream with a key that is none") from None
    keys = HKDF(SHA256(), 2 * _KEY_BYTES, salt=both, info=b"tapestry circuit 1").derive(secret)
    return AESGCM(keys[:_KEY_BYTES]), AESGCM(keys[_KEY_BYTES:])
