"""Authenticates and encrypts a relayed stream from end to end, so that the relay can neither read nor alter it.

Each end signs a fresh X25519 key for the other (`wire.RelayKey`), and the answer also names the key that it responds
to. Both ends derive a key for each direction from the shared secret by HKDF-SHA256, salted with both public keys. All
later frames use AES-256-GCM with a counter as the nonce, so none can be altered, repeated or dropped unnoticed.
Replaying a handshake is useless, because without its private key the later frames can be neither read nor written.
"""

import asyncio
import struct
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.key_exchange import KEY_BYTES, derive_keys

HANDSHAKE_LIMIT_S = 5.0
_PIECE_BYTES = 512 * wire.KIB
_MORE = b"\1"
_LAST = b"\0"
"""The first byte of each encrypted piece says whether more pieces of the same frame follow."""
_NONCE = struct.Struct("<Q4x")


async def call(
    stream: AuditedStream, identity: Identity, run_id: str, peer: PeerId, *, region: str = "", punches: bool = False
) -> Circuit:
    """Play the caller's side of the handshake, on a stream to a relay in `region` that leads to `peer`.

    `punches` tells the other end that the stream serves only to arrange a direct connection by hole punching.

    Raises:
        ProtocolError: The relay refuses, or somebody other than `peer` answers.
        StreamLostError, TimeoutError: There is no answer.
    """
    async with asyncio.timeout(HANDSHAKE_LIMIT_S):
        private_key = X25519PrivateKey.generate()
        own_key = private_key.public_key().public_bytes_raw()
        await _send_key(stream, identity, wire.RelayKey(run_id, peer, own_key, b"", punches))
        reply = await stream.receive(wire.RelayData | wire.Refusal, wire.MAX_REQUEST_BYTES)
        if isinstance(reply, wire.Refusal):
            raise ProtocolError(f"the relay refused: {reply.reason}")
        their_key = _verify_key(reply, identity, run_id, peer, answers=own_key).key

    send_cipher, receive_cipher = _derive_ciphers(private_key, their_key, salt=own_key + their_key)
    return Circuit(stream, peer, send_cipher, receive_cipher, punches, region)


async def answer(stream: AuditedStream, identity: Identity, run_id: str, peer: PeerId, *, region: str = "") -> Circuit:
    """Play the answering side of the handshake with the caller `peer`. Raises the same errors as `call`."""
    async with asyncio.timeout(HANDSHAKE_LIMIT_S):
        data = await stream.receive(wire.RelayData, wire.MAX_REQUEST_BYTES)
        request = _verify_key(data, identity, run_id, peer, answers=b"")
        their_key = request.key
        private_key = X25519PrivateKey.generate()
        own_key = private_key.public_key().public_bytes_raw()
        await _send_key(stream, identity, wire.RelayKey(run_id, peer, own_key, their_key, request.punches))

    receive_cipher, send_cipher = _derive_ciphers(private_key, their_key, salt=their_key + own_key)
    return Circuit(stream, peer, send_cipher, receive_cipher, request.punches, region)


@dataclass(eq=False)
class Circuit:
    """A `swarm.net.transport.Stream` to `remote`, encrypted inside a stream to a relay."""

    stream: AuditedStream
    remote: PeerId
    send_cipher: AESGCM
    receive_cipher: AESGCM
    punches: bool
    """Whether this stream serves only to arrange a direct connection."""
    relay_region: str
    """The region that the relay announces, or an empty string if it is unknown."""

    def __post_init__(self) -> None:
        self._sent_pieces = 0
        self._received_pieces = 0
        self._sending = asyncio.Lock()
        """Keeps the pieces of different frames from interleaving."""

    def find_host(self) -> str:
        """Return an empty string, because the relay hides the other end's address."""
        return ""

    async def send(self, frame: bytes) -> None:
        async with self._sending:
            view = memoryview(frame)
            for start in range(0, max(1, len(view)), _PIECE_BYTES):  # An empty frame still takes one piece.
                piece = view[start : start + _PIECE_BYTES]
                marker = _MORE if start + _PIECE_BYTES < len(view) else _LAST
                encrypted = self.send_cipher.encrypt(_NONCE.pack(self._sent_pieces), marker + bytes(piece), None)
                self._sent_pieces += 1
                await self.stream.send(wire.RelayData(memoryview(encrypted)))

    async def receive(self, max_bytes: int) -> bytearray:
        frame = bytearray()
        while True:
            relayed = await self.stream.receive(wire.RelayData, wire.MAX_RELAYED_BYTES)
            try:
                piece = self.receive_cipher.decrypt(_NONCE.pack(self._received_pieces), relayed.data, None)
            except InvalidTag:
                raise ProtocolError(f"a relayed frame that {self.remote} did not seal") from None
            self._received_pieces += 1

            frame += memoryview(piece)[1:]
            if len(frame) > max_bytes:
                raise ProtocolError(f"a relayed frame of more than the {max_bytes} bytes that are allowed")
            if piece[:1] != _MORE:
                return frame

    def limit_rate(self, bytes_per_s: int | None) -> None:
        self.stream.limit_rate(bytes_per_s)

    def close(self) -> None:
        self.stream.close()


async def _send_key(stream: AuditedStream, identity: Identity, statement: wire.RelayKey) -> None:
    signed = wire.encode_sealed(wire.seal(identity, statement))
    await stream.send(wire.RelayData(memoryview(signed)))


def _verify_key(data: wire.RelayData, identity: Identity, run_id: str, peer: PeerId, answers: bytes) -> wire.RelayKey:
    """Return the other end's handshake. Raises ProtocolError unless `peer` signed it for this run, peer and stream.

    `answers` is the public key that the handshake must respond to, or is empty if it must be the first of the two.
    """
    signed = wire.decode(data.data, wire.Sealed)
    statement = wire.unseal(signed, wire.RelayKey)
    is_for_us = statement.run_id == run_id and statement.peer == identity.peer_id and statement.answers == answers
    if signed.author != peer or not is_for_us or len(statement.key) != KEY_BYTES:
        raise ProtocolError("the other end of a relayed stream is not who it should be")
    return statement


def _derive_ciphers(private_key: X25519PrivateKey, their_key: bytes, salt: bytes) -> tuple[AESGCM, AESGCM]:
    """Return the caller's and the answerer's sending ciphers. Raises ProtocolError for an invalid public key."""
    callers_key, answerers_key = derive_keys(private_key, their_key, salt, domain=b"tapestry circuit 1")
    return AESGCM(callers_key), AESGCM(answerers_key)
