"""Authenticates both ends of a session to each other, on a new TCP connection to a node's usual port.

    dialler                                   listener
    greeting (20 bytes) | X25519 key (32) ->
                                          <-  greeting | X25519 key
                                          <-  signed `SessionProof`
    signed `SessionProof`                 ->
                                          <-  accepted, or full

Everything after the two ephemeral keys is encrypted like a lane (`tcp/lane.py`), under keys derived from them. A proof
names both ephemeral keys in its author's order, so it is useless on another connection or in the other direction. The
dialler reveals its identity only after the listener has proved to be the node that the address names.

The handshake proves keys and admits nobody: as on libp2p, every stream shows its own passport (`server.py`). Callers
set the time limit, and close the connection after an error.
"""

import asyncio
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.key_exchange import KEY_BYTES, derive_keys
from swarm.net.tcp.lane import GONE, Connection
from swarm.versioning import serialization

GREETING = b"\x13/tapestry/session/1"
"""It is as long as libp2p's greeting, because a port reads that many bytes to tell connections apart."""
ACCEPTED = b"\1"
FULL = b"\2"
MAX_PROOF_BYTES = 2 * wire.KIB
_KEY_DOMAIN = b"tapestry session 1"


@dataclass(frozen=True)
class Authenticated:
    """An encrypted connection whose other end has proved its key."""

    connection: Connection
    proof: wire.SessionProof
    """The other end's proof."""
    host: str
    port: int

    @property
    def release(self) -> str:
        """The newest release that both ends know."""
        common = [release for release in serialization.RELEASES if release in self.proof.releases]
        return common[-1] if common else serialization.FIRST_RELEASE


async def verify_listener(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: PeerId) -> Authenticated:
    """Play the first half of the dialler's side. Raises ProtocolError unless `peer` answers, or one of `GONE`."""
    listener = await identify_listener(reader, writer)
    if listener.proof.listener != peer:
        raise ProtocolError("another peer answers at its address")
    return listener


async def identify_listener(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Authenticated:
    """Like `verify_listener`, but accept whichever node proves its key."""
    private_key = X25519PrivateKey.generate()
    own_key = private_key.public_key().public_bytes_raw()
    try:
        writer.write(GREETING + own_key)
        greeting = await reader.readexactly(len(GREETING))
    except GONE:
        raise ProtocolError("it has closed the connection") from None
    if greeting != GREETING:
        raise ProtocolError("another program answers at its address")

    their_key = await reader.readexactly(KEY_BYTES)
    host, port = _remote_address(writer)
    send_key, receive_key = derive_keys(private_key, their_key, own_key + their_key, _KEY_DOMAIN)
    connection = Connection(PeerId(""), reader, writer, send_key, receive_key)
    author, proof = await _receive_proof(connection, own_key, their_key)
    if proof.listener != author:
        raise ProtocolError("another peer answers at its address")
    connection.remote = author
    return Authenticated(connection, proof, host, port)


async def prove_to_listener(listener: Authenticated, identity: Identity) -> None:
    """Play the second half of the dialler's side. Raises ProtocolError if the listener is full, or one of `GONE`."""
    theirs = listener.proof
    proof = wire.SessionProof(theirs.other_key, theirs.own_key, theirs.listener, serialization.RELEASES)
    await _send_proof(listener.connection, identity, proof)
    verdict = bytes(await listener.connection.receive(len(ACCEPTED)))
    if verdict != ACCEPTED:
        raise ProtocolError("it has too many connections: try again later, or ask the founder for another server")


async def verify_dialler(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, identity: Identity
) -> Authenticated:
    """Play the listener's side after the greetings, up to its verdict. Raises ProtocolError, or one of `GONE`."""
    their_key = await reader.readexactly(KEY_BYTES)
    host, port = _remote_address(writer)
    private_key = X25519PrivateKey.generate()
    own_key = private_key.public_key().public_bytes_raw()
    receive_key, send_key = derive_keys(private_key, their_key, their_key + own_key, _KEY_DOMAIN)
    writer.write(own_key)

    connection = Connection(PeerId(""), reader, writer, send_key, receive_key)
    own_proof = wire.SessionProof(own_key, their_key, identity.peer_id, serialization.RELEASES)
    await _send_proof(connection, identity, own_proof)
    author, proof = await _receive_proof(connection, own_key, their_key)
    # A listener signs for anybody, but only ever names itself. These checks keep that from passing for a dialler.
    if proof.listener != identity.peer_id or author == identity.peer_id:
        raise ProtocolError("a proof that no dialler made for this node")
    connection.remote = author
    return Authenticated(connection, proof, host, port)


async def _send_proof(connection: Connection, identity: Identity, proof: wire.SessionProof) -> None:
    await connection.send(wire.encode_sealed(wire.seal(identity, proof)))


async def _receive_proof(connection: Connection, own_key: bytes, their_key: bytes) -> tuple[PeerId, wire.SessionProof]:
    """Return the other end's id and proof. Raises ProtocolError unless it is signed, and for this key exchange."""
    signed = wire.decode(await connection.receive(MAX_PROOF_BYTES), wire.Sealed)
    proof = wire.unseal(signed, wire.SessionProof)
    if proof.own_key != their_key or proof.other_key != own_key:
        raise ProtocolError("a proof from another connection")
    return signed.author, proof


def _remote_address(writer: asyncio.StreamWriter) -> tuple[str, int]:
    address = writer.get_extra_info("peername")
    if not address or writer.is_closing():
        raise ConnectionResetError("the other end has left")
    return address[0], address[1]
