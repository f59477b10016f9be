"""Encodes and decodes messages (frames), and signs (*seals*) and verifies statements."""

from types import UnionType
from typing import Any, overload

import msgspec

from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import verify
from swarm.net.transport import Buffer
from swarm.net.wire.frame import Frame, Sealed
from swarm.versioning import serialization

_DECODERS: dict[object, msgspec.msgpack.Decoder[Any]] = {}
"""One cached decoder for each expected type."""


def encode(frame: Frame, reader: str = serialization.CURRENT_RELEASE) -> bytes:
    """Encode a frame as msgpack, leaving out the fields that the release `reader` does not know."""
    return serialization.to_msgpack(frame, reader)


@overload
def decode[F](data: Buffer, expected: type[F]) -> F: ...
@overload
def decode(data: Buffer, expected: UnionType) -> Any: ...
def decode(data: Buffer, expected: Any) -> Any:
    """Decode untrusted bytes as the `expected` type, which is a class or a union of classes.

    Raises:
        ProtocolError: The bytes are truncated or malformed, or are a frame that is not expected here.
    """
    decoder = _DECODERS.get(expected)
    if decoder is None:
        decoder = msgspec.msgpack.Decoder(expected)
        _DECODERS[expected] = decoder

    try:
        return decoder.decode(data)
    # The sender also controls the frame's strings and its depth of nesting.
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"bad frame: {error}") from None


def with_fields(data: bytes, **fields: object) -> bytes:
    """Return an encoded frame with some fields replaced. All other fields keep exactly the bytes that they had.

    Raises:
        ProtocolError: The bytes are not a frame.
    """
    raw_fields: dict[str, Any] = decode(data, dict[str, msgspec.Raw])
    return serialization.to_msgpack(raw_fields | fields)


def encode_sealed(sealed: Sealed) -> bytes:
    """Encode a signed statement for use outside a frame, such as in the DHT. `decode(data, Sealed)` reads it back."""
    return serialization.to_msgpack(sealed)


def seal(identity: Identity, statement: Frame) -> Sealed:
    """Sign a statement. The signature covers its class name, so it cannot pass for another kind of statement."""
    payload = encode(statement)
    signature = identity.sign(type(statement).__name__, payload)
    return Sealed(identity.peer_id, payload, signature)


def unseal[S: Frame](sealed: Sealed, expected: type[S]) -> S:
    """Verify the author's signature, and return the statement inside.

    Raises:
        ProtocolError: The signature is wrong, or the statement is of another kind.
    """
    if not verify(sealed.author, sealed.signature, expected.__name__, sealed.payload):
        raise ProtocolError(f"{expected.__name__} with a signature that is not its author's")
    return decode(sealed.payload, expected)
